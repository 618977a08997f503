package core

import "tumbler/fsm"

// Bridge opens the ciphertexts that an old service has made with a root key, after the key was
// copied here.
type Bridge interface {
	// Open returns the Plaintext and the Version of a ciphertext. It may take seconds, so it also
	// returns the record of the key with which the call goes on. The caller erases the plaintext,
	// also after an error.
	Open(c KeyCall, key fsm.Key, text string, aad []string) (Wrapped, fsm.Key, error)
}

// ErrBridgeLimit means that the state has no room for another data key of a bridge.
var ErrBridgeLimit = &Error{Code: "BRIDGE_LIMIT_ERR"}

// maxOldCiphertext is the largest ciphertext of an old service, in bytes. It has room for
// MaxStandardPayload, encoded twice in base64.
const maxOldCiphertext = 16 << 10

// IsOldCiphertext reports whether a bridge is responsible for a ciphertext: the key is a copy, and
// none of its versions has made the ciphertext.
func IsOldCiphertext(key fsm.Key, text string) bool {
	if !key.HasBridge() || text == "" || len(text) > maxOldCiphertext {
		return false
	}
	id, _, _, err := decodeCiphertext(text)
	return err != nil || key.VersionNumber(id) == 0
}

// unwrapOld is unwrapAndRewrap for a ciphertext of the old service.
func (c *call) unwrapOld(key fsm.Key, text string, aad []string) (Wrapped, error) {
	out, key, err := c.service.bridge.Open(KeyCall{Call{c}}, key, text, aad)
	if err == nil && !c.skipsRewrap(key) {
		out.RewrappedVersion = new(versionOf(key.CurrentVersion()))
		out.Ciphertext, err = c.wrapUnder(key, key.CurrentVersion(), out.Plaintext, aad)
	}
	if err != nil {
		clear(out.Plaintext)
		return Wrapped{}, TranslateError(err)
	}
	return out, nil
}
