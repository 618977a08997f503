package aws

import (
	"crypto/fips140"
	"errors"
	"testing"

	"tumbler/keystore"
	"tumbler/keystore/endpoint"
)

// Open does not use the network.
func TestStrictModeRefusesAShortSecret(t *testing.T) {
	_, err := Open(endpoint.Policy{}, keystore.Connection{Region: "eu-central-1"}, keystore.Credentials{ID: "ID", Secret: "short"})
	if errors.Is(err, keystore.ErrConfiguration) != fips140.Enforced() {
		t.Errorf("the error is %v", err)
	}
}
