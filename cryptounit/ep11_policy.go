package cryptounit

import (
	ck "tumbler/cryptoki"
	"tumbler/cryptounit/mechanism"
)

// UseRecorder learns what calls ask for, whether or not the policy allows it.
type UseRecorder interface {
	// RecordUse is called without a lock, once or a few times for each call.
	RecordUse(mechanism.Use)
}

func (e EP11) record(u mechanism.Use) {
	if e.Recorder != nil && u != (mechanism.Use{}) {
		e.Recorder.RecordUse(u)
	}
}

// admit records uses, and returns an error unless the policy allows all of them.
func (e EP11) admit(uses ...mechanism.Use) error {
	for _, u := range uses {
		e.record(u)
		if err := e.Policy.Check(u); err != nil {
			return err
		}
	}
	return nil
}

// newKey returns the key that makeKey makes from a template, with the uses that the policy gives
// it. planned is what is known before the work, which may be slow. The policy judges that first,
// and then the key itself.
func (e EP11) newKey(planned mechanism.Use, asked ck.Template, makeKey func() (*mechanism.Key, error)) (*mechanism.Key, error) {
	if err := e.Policy.Check(planned); err != nil {
		e.record(planned)
		return nil, err
	}
	key, err := secretly(makeKey)
	if err == nil {
		err = e.admit(planned.WithNewKey(key, asked))
	}
	if err != nil {
		return nil, err
	}
	return e.Policy.Narrowed(key, asked), nil
}

// finish processes the last part of an operation.
func (e EP11) finish(o *mechanism.Operation, blob, data, signature []byte) ([]byte, error) {
	key, err := e.keyOf(o.Function, blob)
	if err == nil {
		err = e.admit(o.LastUse(key, data))
	}
	if err != nil {
		return nil, err
	}
	return secretly(func() ([]byte, error) { return o.Finish(key, data, signature) })
}
