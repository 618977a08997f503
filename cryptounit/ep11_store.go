package cryptounit

import ck "tumbler/cryptoki"

// MaterialOfNewKey returns a key that this call has made as the material of a blob with UseEP11,
// for the key store. The held blob must not leave the node: a program could use it without the
// token's PIN, and after the stored key was destroyed.
func (e EP11) MaterialOfNewKey(key HeldKey) (*HiddenMaterial, error) {
	h, retired, err := e.parseAndPrepareSubkey(key.Blob, kindOfKey)
	if err != nil {
		return nil, err
	}
	return secretly(func() (*HiddenMaterial, error) {
		encoded, err := e.openHeld(h, retired)
		if err != nil {
			return nil, err
		}
		if len(encoded) > MaxMaterial {
			erase(encoded)
			return nil, ck.CKR_DEVICE_MEMORY.With("the value with its attributes has %d bytes, and a token stores at most %d", len(encoded), MaxMaterial)
		}
		return hide(UseEP11, encoded), nil
	})
}
