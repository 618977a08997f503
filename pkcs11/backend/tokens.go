package main

// #include "../front/cryptoki.h"
import "C"

import (
	"encoding/hex"
	"strings"
	"unicode/utf8"
	"unsafe"

	ck "tumbler/cryptoki"
	"tumbler/pkcs11/module"
)

// This file has the functions for slots, tokens and sessions.

const manufacturer = "Tumbler"

// Flags of slots, tokens and sessions.
const (
	tokenPresent = 0x1
	hardwareSlot = 0x4

	hasRandom          = 0x1
	loginRequired      = 0x4
	userPINInitialized = 0x8
	tokenInitialized   = 0x400
	userPINShift       = 16 // the bit of CKF_USER_PIN_COUNT_LOW. The next two bits are FINAL_TRY and LOCKED
	officerPINShift    = 20 // the same for the security officer

	readWriteSession = 0x2
	serialSession    = 0x4
)

//export goGetSlotList
func goGetSlotList(_ C.CK_BYTE, slots, n *C.CK_ULONG) C.CK_ULONG {
	return run(func(m *module.Module) error {
		list, err := m.Slots(slots == nil) // the list must not grow between the question for its size and the next call
		if err != nil {
			return err
		}
		return fillList(list, slots, n)
	})
}

//export goGetSlotInfo
func goGetSlotInfo(slot C.CK_ULONG, info *C.CK_SLOT_INFO) C.CK_ULONG {
	return run(func(m *module.Module) error {
		*needed(info) = C.CK_SLOT_INFO{flags: hardwareSlot | tokenPresent}
		pad(info.description[:], "Tumbler cluster")
		pad(info.manufacturer[:], manufacturer)
		err := m.CheckSlot(uint64(slot))
		if ck.CodeOf(err) == ck.CKR_TOKEN_NOT_PRESENT {
			info.flags, err = hardwareSlot, nil
		}
		return err
	})
}

//export goGetTokenInfo
func goGetTokenInfo(slot C.CK_ULONG, info *C.CK_TOKEN_INFO) C.CK_ULONG {
	return run(func(m *module.Module) error {
		found, err := m.TokenInfo(uint64(slot))
		*needed(info) = C.CK_TOKEN_INFO{
			flags: hasRandom | loginRequired, sessions: C.CK_ULONG(found.Sessions), rw_sessions: C.CK_ULONG(found.ReadWriteSessions),
			min_pin_size: ck.MinPINSize, max_pin_size: ck.MaxPINSize, memory: [4]C.CK_ULONG{unavailable, unavailable, unavailable, unavailable},
		}
		t := found.Token
		pad(info.label[:], t.GetLabel())
		pad(info.manufacturer[:], manufacturer)
		pad(info.model[:], "Crypto unit")
		pad(info.serial_number[:], hex.EncodeToString(t.GetID()))
		pad(info.utc_time[:], "")
		if t != nil {
			info.flags |= tokenInitialized | attemptFlags(t.UserAttemptsLeft)<<userPINShift | attemptFlags(t.OfficerAttemptsLeft)<<officerPINShift
		}
		if t.GetHasUserPIN() {
			info.flags |= userPINInitialized
		}
		return err
	})
}

// attemptFlags returns the three bits that warn about a PIN.
func attemptFlags(left int32) C.CK_ULONG {
	const countLow, finalTry, locked = 1, 2, 4
	switch left {
	case ck.MaxPINAttempts:
		return 0
	case 0:
		return locked
	case 1:
		return countLow | finalTry
	}
	return countLow
}

//export goGetMechanismList
func goGetMechanismList(slot C.CK_ULONG, mechanisms, n *C.CK_ULONG) C.CK_ULONG {
	return run(func(m *module.Module) error {
		if err := m.CheckSlot(uint64(slot)); err != nil {
			return err
		}
		return fillList(m.Mechanisms(mechanisms == nil), mechanisms, n) // see goGetSlotList
	})
}

//export goGetMechanismInfo
func goGetMechanismInfo(slot, number C.CK_ULONG, info *C.CK_MECHANISM_INFO) C.CK_ULONG {
	return run(func(m *module.Module) error {
		if err := m.CheckSlot(uint64(slot)); err != nil {
			return err
		}
		found, err := m.MechanismInfo(uint64(number))
		if err == nil {
			*needed(info) = C.CK_MECHANISM_INFO{C.CK_ULONG(found.MinKeySize), C.CK_ULONG(found.MaxKeySize), C.CK_ULONG(found.Flags)}
		}
		return err
	})
}

//export goInitToken
func goInitToken(slot C.CK_ULONG, pin *C.CK_BYTE, n C.CK_ULONG, label *C.CK_BYTE) C.CK_ULONG {
	return run(func(m *module.Module) error {
		text, _, _ := strings.Cut(string(bytesAt(label, C.CK_ULONG(len(C.CK_TOKEN_INFO{}.label)))), "\x00") // some applications end it like a C string
		if !utf8.ValidString(text) {
			return ck.CKR_ARGUMENTS_BAD.With("the label is not UTF-8")
		}
		return m.InitToken(uint64(slot), bytesAt(pin, n), strings.TrimRight(text, " "))
	})
}

//export goInitPIN
func goInitPIN(session C.CK_ULONG, pin *C.CK_BYTE, n C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error { return s.InitPIN(bytesAt(pin, n)) })
}

//export goSetPIN
func goSetPIN(session C.CK_ULONG, old *C.CK_BYTE, n C.CK_ULONG, pin *C.CK_BYTE, k C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error { return s.SetPIN(bytesAt(old, n), bytesAt(pin, k)) })
}

//export goOpenSession
func goOpenSession(slot, flags C.CK_ULONG, application, notify unsafe.Pointer, session *C.CK_ULONG) C.CK_ULONG {
	return run(func(m *module.Module) error {
		if flags&serialSession == 0 {
			return ck.CKR_SESSION_PARALLEL_NOT_SUPPORTED
		}
		makeRoomForThreads(m.OpenSessions() + 1)
		return into(session)(m.OpenSession(uint64(slot), flags&readWriteSession != 0))
	})
}

// into returns a function that gives the application a new handle. It checks the pointer before
// anything is created.
func into(p *C.CK_ULONG) func(uint64, error) error {
	needed(p)
	return func(handle uint64, err error) error {
		*p = C.CK_ULONG(handle)
		return err
	}
}

//export goCloseSession
func goCloseSession(session C.CK_ULONG) C.CK_ULONG {
	return inSession(session, (*module.Session).Close)
}

//export goCloseAllSessions
func goCloseAllSessions(slot C.CK_ULONG) C.CK_ULONG {
	return run(func(m *module.Module) error { return m.CloseAllSessions(uint64(slot)) })
}

//export goGetSessionInfo
func goGetSessionInfo(session C.CK_ULONG, info *C.CK_SESSION_INFO) C.CK_ULONG {
	const user, readWrite, officer = 1, 2, 4 // the states CKS_… are sums of these
	return inSession(session, func(s *module.Session) error {
		*needed(info) = C.CK_SESSION_INFO{slot: C.CK_ULONG(s.Slot()), flags: serialSession}
		if s.ReadWrite {
			info.state, info.flags = readWrite, serialSession|readWriteSession
		}
		if s.IsLoggedIn(ck.NormalUser) {
			info.state += user
		} else if s.IsLoggedIn(ck.SecurityOfficer) {
			info.state = officer
		}
		return nil
	})
}

//export goLogin
func goLogin(session, user C.CK_ULONG, pin *C.CK_BYTE, n C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error { return s.Login(ck.User(user), bytesAt(needed(pin), n)) })
}

//export goLogout
func goLogout(session C.CK_ULONG) C.CK_ULONG { return inSession(session, (*module.Session).Logout) }

//export goSessionCancel
func goSessionCancel(session, flags C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error { return s.Cancel(uint64(flags)) })
}

//export goGenerateRandom
func goGenerateRandom(session C.CK_ULONG, out *C.CK_BYTE, n C.CK_ULONG) C.CK_ULONG {
	return inSession(session, func(s *module.Session) error { return s.Random(bytesAt(out, n)) })
}
