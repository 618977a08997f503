package orchestrator

import "github.com/fxamacker/cbor/v2"

// CountKeyVersions returns how many versions the body of a managed key's record has, or 0 if it is
// no such body. It does not check that the record is authentic.
func CountKeyVersions(body []byte) int {
	var key struct {
		Versions []struct{} `cbor:"18,keyasint"` // Key.Versions
	}
	if cbor.Unmarshal(body, &key) != nil {
		return 0
	}
	return len(key.Versions)
}
