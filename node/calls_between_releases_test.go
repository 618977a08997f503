package node

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Nodes ignore the fields that they do not know, so a renamed one would be lost in silence during
// an upgrade. These are the calls that tests/tworeleases does not make between two releases.
func TestRareCallsKeepTheFieldsOfEveryRelease(t *testing.T) {
	for message, into := range map[string]any{
		`{"approval":"AQ==","master_key":"ab"}`:           new(zeroizeRequest),
		`{"reply":"AQ==","loaded":true}`:                  new(loadPartResponse),
		`{"file":"AQ==","unit":{"number":3}}`:             new(unitFileResponse),
		`{"administrators":"AQ==","signatures":["AQ=="]}`: new(setAdministratorsRequest),
		`{"number":3,"identity":null}`:                    new(membershipRequest),
		`{"known":true,"removed":7}`:                      new(membershipStatus),
	} {
		decoder := json.NewDecoder(strings.NewReader(message))
		decoder.DisallowUnknownFields()
		require.NoError(t, decoder.Decode(into), message)
	}
}

func TestASealedKeyOfANewerReleaseIsNotCalledDamaged(t *testing.T) {
	_, err := new(Sealer).Open([]byte{0x7f, 1, 2, 3})
	require.ErrorContains(t, err, "newer release")
}
