// Package keymove copies keys from a PKCS #11 token or a GREP11 service to Tumbler. This process
// never has such a key in the clear, and never changes one at the source.
//
// Tumbler makes an RSA pair, the receiver. The source wraps a new AES key, the transport key, under
// the receiver, and each key under the transport key. Tumbler unwraps a key into a temporary copy,
// the probe, and keeps the key only after the probe and the original have agreed on a signature, a
// MAC or a ciphertext. Receiver, transport key and probes are session objects, or blobs in memory,
// so they end with the process however that ends.
//
// Tumbler gets only the calls of an ordinary application, so its policy applies to all of them.
package keymove

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	ck "tumbler/cryptoki"
	"tumbler/internal/retry"
)

// AtOnce is how many objects should move at the same time.
const AtOnce = 4

// A device is a token or a service. It is safe for concurrent use. A refusal has a cryptoki.Code.
type device interface {
	mechanisms(context.Context) ([]uint64, error)
	do(context.Context, call) (answer, error)
	// discard destroys a temporary object. If that fails, the object ends with the session.
	discard(Object)
}

// Functions of a call that cryptoki.Function lacks.
const (
	create         ck.Function = 1 // an object from its template
	readAttributes ck.Function = 2 // those that the template names
	ping           ck.Function = 3 // asks for random bytes, which a library cannot have in its memory
)

// A call is one function of PKCS #11 with its arguments.
type call struct {
	function  ck.Function
	mechanism ck.Mechanism
	key       Object
	data      []byte
	signature []byte      // for Verify
	subject   Object      // for Wrap
	template  ck.Template // of a new object, which for a pair is the private key
	public    ck.Template // for GenerateKeyPair
}

type answer struct {
	data   []byte
	object Object
}

// Side is the source or the target of a move. It is safe for concurrent use.
type Side struct {
	// OnWait is called whenever a call waits for a rate limit, a rotation or a fault.
	OnWait func(why error)

	device
	isTarget bool
	offered  []uint64 // mechanisms
	lacked   sync.Map // the attributes that were missing from some object, by class
}

// ErrBusy marks an error after which a call waits, and is repeated.
var ErrBusy = errors.New("busy")

const (
	maxWaiting   = 5 * time.Minute  // for a side that is busy
	maxFaultTime = 10 * time.Second // for a source that answers CKR_DEVICE_ERROR, which may be its rate limit
)

// A refusal is an error that concerns only one call. Any other error ends the move.
type refusal struct {
	error
	byTarget bool
}

func (r refusal) Unwrap() error { return r.error }

func isRefusal(err error) bool {
	_, ok := errors.AsType[refusal](err)
	return ok
}

const deviceRemoved, sessionClosed ck.Code = 0x32, 0xb0

var (
	endsAnySide = []ck.Code{
		deviceRemoved, sessionClosed, ck.CKR_SESSION_HANDLE_INVALID, ck.CKR_TOKEN_NOT_PRESENT, ck.CKR_USER_NOT_LOGGED_IN, ck.CKR_PIN_INCORRECT,
		ck.CKR_PIN_LOCKED, ck.CKR_IBM_GREP11_NOT_AUTHENTICATED, ck.CKR_IBM_WK_NOT_INITIALIZED,
	}
	// After CKR_DEVICE_ERROR the target may have stored the key, so the call must not be repeated.
	endsTheTarget = []ck.Code{ck.CKR_DEVICE_ERROR, ck.CKR_GENERAL_ERROR, ck.CKR_FUNCTION_REJECTED, ck.CKR_IBM_WKID_MISMATCH}
)

func (s *Side) call(ctx context.Context, c call) (a answer, err error) {
	err = s.patiently(ctx, func() (err error) {
		a, err = s.do(ctx, c)
		return err
	})
	return a, err
}

// patiently repeats attempt while the side is busy, and marks its refusals.
func (s *Side) patiently(ctx context.Context, attempt func() error) error {
	began := time.Now()
	backoff := retry.Backoff{First: 100 * time.Millisecond, Longest: 5 * time.Second}
	for tries := 1; ctx.Err() == nil; tries++ {
		err := attempt()
		code, hasCode := errors.AsType[ck.Code](err)
		switch waited := time.Since(began); {
		case err == nil:
			return nil
		case errors.Is(err, ErrBusy), code == ck.CKR_IBM_READONLY:
			if waited > maxWaiting {
				return s.named(fmt.Errorf("%w (for %v)", err, maxWaiting))
			}
		case !hasCode, slices.Contains(endsAnySide, code), s.isTarget && slices.Contains(endsTheTarget, code):
			return s.named(err)
		case code == ck.CKR_DEVICE_ERROR && waited < maxFaultTime:
		case code == ck.CKR_DEVICE_ERROR && s.isDown(ctx):
			return s.named(err)
		default:
			return refusal{s.named(err), s.isTarget}
		}
		if s.OnWait != nil {
			s.OnWait(s.named(err))
		}
		retry.Sleep(ctx, backoff.Pause(tries))
	}
	return ctx.Err()
}

// isDown tells a fault of the side from one of a single object.
func (s *Side) isDown(ctx context.Context) bool {
	_, err := s.do(ctx, call{function: ping})
	return errors.Is(err, ck.CKR_DEVICE_ERROR)
}

func (s *Side) named(err error) error {
	if s.isTarget {
		return fmt.Errorf("this cluster: %w", err)
	}
	return fmt.Errorf("the source: %w", err)
}

// Connect reads the side's mechanisms, and so shows that it answers.
func (s *Side) Connect(ctx context.Context) error {
	return s.patiently(ctx, func() (err error) {
		s.offered, err = s.mechanisms(ctx)
		return err
	})
}

func (s *Side) offers(m ck.Mechanism) bool { return slices.Contains(s.offered, m.Type) }
