package sealing

import (
	"bytes"
	"io"
	"net"
	"testing"

	"github.com/google/go-tpm/tpm2"
	"github.com/stretchr/testify/require"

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

	name, _, _ := cutField(mustWrap(t, other))
	_, object, _ := cutField(wrapped)
	_, err = other.Unwrap(append(appendField(nil, name), object...))
	require.ErrorIs(t, err, tpm2.TPMRCIntegrity, "the TPM itself must refuse too")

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
