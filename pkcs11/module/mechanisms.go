package module

import (
	"slices"
	"sync"
	"time"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
	"tumbler/pkcs11/client"
)

// mechanismsMaxAge is how long the module uses what the cluster has said about mechanisms. Some
// programs ask before each signature.
const mechanismsMaxAge = 10 * time.Second

// mechanisms has what the instance's policy allows, of the mechanisms that this module knows.
//
// The cluster does not answer during a restricted rotation, or to an API key that may not use keys.
// Programs must still start then, so the module shows the last answers, or else its own table.
type mechanisms struct {
	mu       sync.Mutex
	asked    time.Time
	isSilent bool // the cluster has not answered since then
	list     []uint64
	infos    map[uint64]*wire.MechanismInfo
}

// update asks for the list if it is old, or if now is true. The caller holds mu.
func (k *mechanisms) update(c *client.Caller, now bool) {
	if !now && time.Since(k.asked) < mechanismsMaxAge {
		return
	}
	var out wire.GetMechanismListResponse
	k.isSilent = c.Call(client.Crypto+"GetMechanismList", &wire.GetMechanismListRequest{}, &out) != nil
	if k.asked = time.Now(); k.isSilent && k.infos != nil {
		return
	}
	k.list, k.infos = nil, map[uint64]*wire.MechanismInfo{}
	for _, row := range mechanism.All() {
		if k.isSilent || slices.Contains(out.Mechs, row.Number) {
			k.list = append(k.list, row.Number)
		}
	}
}

// Mechanisms is C_GetMechanismList. With refresh it always asks the cluster.
func (m *Module) Mechanisms(refresh bool) []uint64 {
	k := &m.mechanisms
	k.mu.Lock()
	defer k.mu.Unlock()
	k.update(m.client.User, refresh)
	return slices.Clone(k.list)
}

// MechanismInfo is C_GetMechanismInfo. The caller must not change the result.
func (m *Module) MechanismInfo(number uint64) (*wire.MechanismInfo, error) {
	row, err := mechanism.Find(number)
	if err != nil {
		return nil, err
	}
	k := &m.mechanisms
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.update(m.client.User, false); !slices.Contains(k.list, number) {
		return nil, ck.CKR_MECHANISM_INVALID.With("the cluster does not offer %s: see `tumbler kms mechanisms show`", row.Name)
	}
	if k.infos[number] == nil && !k.isSilent {
		var out wire.GetMechanismInfoResponse
		err := m.client.User.Call(client.Crypto+"GetMechanismInfo", &wire.GetMechanismInfoRequest{Mech: number}, &out)
		if ck.CodeOf(err) == ck.CKR_MECHANISM_INVALID {
			return nil, err
		}
		k.infos[number], k.isSilent = out.MechInfo, err != nil
	}
	if info := k.infos[number]; info != nil {
		return info, nil
	}
	return &wire.MechanismInfo{MinKeySize: row.Min, MaxKeySize: row.Max, Flags: row.Flags()}, nil
}
