package fsm

// KeyRingStates returns the number of keys of a key ring in each state. Until the index of keys is
// complete, it reads an entry for each of them.
func (v *View) KeyRingStates(ring string) (KeyStates, error) {
	return keyRingStates(v.snap.get(), v.control, ring)
}

// keyRingStates is like View.KeyRingStates, with the keys that the command has stored so far.
func (t *tx) keyRingStates(ring string) (KeyStates, error) {
	states, err := keyRingStates(t.from, t.control, ring)
	for _, c := range t.ringChanges {
		if c.ring == ring {
			states[c.state] = uint64(max(0, int(states[c.state])+c.keys))
		}
	}
	return states, err
}

// ringChange says that a command has added keys to a key ring, or has removed some.
type ringChange struct {
	ring  string
	state KeyState
	keys  int
}

func keyRingStates(from reader, c *controlState, ring string) (states KeyStates, err error) {
	if !c.hasIndex(indexOfKeys) {
		err = scanKeyRing(from, ring, func(_ ID, state KeyState) (bool, error) {
			states[state]++
			return true, nil
		})
		return states, err
	}
	groups, err := listGroups(from, []string{ring})
	for _, g := range groups {
		states[g.state] += uint64(g.keys)
	}
	return states, err
}
