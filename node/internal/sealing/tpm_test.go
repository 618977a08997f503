package sealing

import (
	"bytes"
	"encoding/binary"
	"io"
	"net"
	"testing"

	"github.com/creack/pty"
	"github.com/google/go-tpm/tpm2"
	"github.com/stretchr/testify/require"
	"golang.org/x/term"

	"tumbler/tests/fixtures/swtpm"
)

var testKey = []byte("thirty-two bytes of a secret key")

func mustWrap(t *testing.T, tpm TPM) []byte {
	t.Helper()
	wrapped, err := tpm.Wrap(testKey)
	require.NoError(t, err)
	mustUnwrap(t, tpm, wrapped)
	return wrapped
}

func mustUnwrap(t *testing.T, tpm TPM, wrapped []byte) {
	t.Helper()
	key, err := tpm.Unwrap(wrapped)
	require.NoError(t, err)
	require.Equal(t, testKey, key)
}

func TestOnlyItsOwnTPMOpensAKey(t *testing.T) {
	wrapped, other := mustWrap(t, TPM(swtpm.New(t).Socket)), TPM(swtpm.New(t).Socket)
	_, err := other.Unwrap(wrapped)
	require.ErrorIs(t, err, errOtherTPM)
	require.False(t, IsTemporary(deviceError(err)))

	name, _, _ := cutField(mustWrap(t, other))
	_, object, _ := cutField(wrapped)
	_, err = other.Unwrap(append(appendField(nil, name), object...))
	require.ErrorIs(t, err, tpm2.TPMRCIntegrity, "the TPM itself must refuse too")
	require.False(t, IsTemporary(deviceError(err)))

	_, err = TPM(writeTemp(t, "")).Wrap(testKey)
	require.ErrorContains(t, err, "neither a character device nor a socket")
}

func TestPowerCutsDoNotLockTheTPM(t *testing.T) {
	chip := swtpm.New(t)
	wrapped := mustWrap(t, TPM(chip.Socket))
	for range 5 { // swtpm allows three wrong passwords
		chip.PowerOff()
		chip.PowerOn()
		mustUnwrap(t, TPM(chip.Socket), wrapped)
	}
}

func TestNoHandleStaysInTheTPM(t *testing.T) {
	tpm := TPM(swtpm.New(t).Socket)
	killed, _, err := tpm.connect()
	require.NoError(t, err)
	for range 3 { // fills the TPM, as nodes do that are killed during a call
		_, err = tpm2.CreatePrimary{PrimaryHandle: tpm2.TPMRHOwner, InPublic: tpm2.New2B(tpm2.ECCSRKTemplate)}.Execute(killed)
		require.NoError(t, err)
		_, _, err = tpm2.HMACSession(killed, tpm2.TPMAlgSHA256, tpmNonceSize)
		require.NoError(t, err)
	}
	require.NoError(t, killed.Close())

	wrapped := mustWrap(t, tpm)
	wrapped[len(wrapped)-1]++
	_, err = tpm.Unwrap(wrapped)
	require.Error(t, err)

	conn, _, err := tpm.connect()
	require.NoError(t, err)
	defer conn.Close()
	for _, kind := range []tpm2.TPMHT{tpm2.TPMHTTransient, tpm2.TPMHTHMACSession} {
		answer, err := tpm2.GetCapability{Capability: tpm2.TPMCapHandles, Property: uint32(kind) << 24, PropertyCount: 8}.Execute(conn)
		require.NoError(t, err)
		list, err := answer.CapabilityData.Data.Handles()
		require.NoError(t, err)
		require.Empty(t, list.Handle)
	}
}

func TestTheKeyIsEncryptedOnTheBus(t *testing.T) {
	socket := swtpm.New(t).Socket
	bus, err := net.Listen("unix", socket+"2")
	require.NoError(t, err)
	defer bus.Close()
	traffic := make(chan []byte, 4) // two calls, two directions
	relay := func(to, from net.Conn) {
		var seen bytes.Buffer
		_, _ = io.Copy(to, io.TeeReader(from, &seen))
		to.Close()
		traffic <- seen.Bytes()
	}
	go func() {
		for node, err := bus.Accept(); err == nil; node, err = bus.Accept() {
			if chip, err := net.Dial("unix", socket); err == nil {
				go relay(chip, node)
				go relay(node, chip)
			}
		}
	}()
	mustWrap(t, TPM(socket+"2"))
	for range cap(traffic) {
		seen := <-traffic
		require.NotEmpty(t, seen)
		require.False(t, bytes.Contains(seen, testKey), "the key was on the bus")
	}
}

// A raw terminal stands for the device. It answers each command with a warning first.
func TestABusyTPMWorksThroughACharacterDevice(t *testing.T) {
	chip, _, err := TPM(swtpm.New(t).Socket).connect()
	require.NoError(t, err)
	defer chip.Close()
	driver, device, err := pty.Open()
	require.NoError(t, err)
	defer device.Close()
	_, err = term.MakeRaw(int(device.Fd()))
	require.NoError(t, err)
	go func() {
		defer driver.Close()
		warnings, command := []tpm2.TPMRC{tpm2.TPMRCYielded, tpm2.TPMRCTesting, tpm2.TPMRCRetry}, make([]byte, 4096)
		for i := 0; ; i++ {
			size, err := driver.Read(command)
			answer := binary.BigEndian.AppendUint32([]byte{0x80, 1, 0, 0, 0, 10}, uint32(warnings[i%len(warnings)]))
			if err == nil && i%2 == 1 {
				answer, err = chip.Send(command[:size])
			}
			if err != nil {
				return
			}
			_, _ = driver.Write(answer)
		}
	}()
	mustWrap(t, TPM(device.Name()))
}
