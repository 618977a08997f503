package grep11

import (
	"sync"
	"sync/atomic"
	"time"

	"tumbler/api/grep11/wire"
	"tumbler/audit"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/mechanism"
	"tumbler/ep11"
	"tumbler/kms"
	"tumbler/overload"
)

// For a short operation, gRPC, reading the state, and the write to the audit log cost more than the
// cryptography. The operations of a batch share them.

var actionOfFunction = map[ck.Function]kms.Action{
	ck.Encrypt: kms.ActionEncrypt, ck.Decrypt: kms.ActionDecrypt, ck.Digest: kms.ActionDigest, ck.Sign: kms.ActionSign, ck.Verify: kms.ActionVerify,
}

// longBatch is the time from which on a batch is worth waking other processors.
const longBatch = 150 * time.Microsecond

// batch does each operation like a call of its own, with its own authorization and its own entry in
// the audit log. A caller who may not sign does not get here: the whole batch is rejected, with one
// entry. A role allows either all functions of a batch or none.
func batch(r *request, in *wire.Operations) (*wire.Results, error) {
	n := len(in.Operations)
	if n == 0 || n > wire.MaxBatch {
		return nil, ck.CKR_ARGUMENTS_BAD.With("a batch has 1 to %d operations", wire.MaxBatch)
	}
	for _, o := range in.Operations {
		if actionOfFunction[ck.Function(o.Function)] == "" {
			return nil, ck.CKR_ARGUMENTS_BAD.With("a batch cannot have the function %#x", o.Function)
		}
	}
	calls, results, errs := make([]*request, n), make([]*wire.Result, n), make([]error, n)
	err := r.KMS.ReadOnce(r.ctx, r.caller, func(caller kms.Caller) {
		deadline := time.Now().Add(turnTimeout)
		forEach(n, func(i int) {
			o := in.Operations[i]
			calls[i], results[i] = r.newRequest(r.ctx, caller, actionOfFunction[ck.Function(o.Function)]), new(wire.Result)
			calls[i].turn.deadline = deadline
			errs[i] = recovering(func() error { return calls[i].operate(o, results[i]) })
			calls[i].caller = r.caller // the other one is valid only until this function returns
		})
	})
	if err != nil {
		return nil, err
	}
	r.entry = nil
	done := make([]*audit.Call, 0, n)
	for i, call := range calls {
		if errs[i] == nil {
			done = append(done, call.entry)
		}
	}
	unwritten := r.Audit.EndAll(done)
	for i, call := range calls {
		if errs[i] == nil && unwritten != nil {
			errs[i] = kms.ErrUnavailable.WithDetail("this node cannot write its audit log").WithCause(unwritten)
		}
		if failure := call.end(errs[i]); failure != nil {
			results[i] = &wire.Result{Error: failure.detail()}
		}
	}
	return &wire.Results{Results: results}, nil
}

// forEach calls do for the numbers below n. If the first call shows that they will take long, it
// uses all processors for the others.
func forEach(n int, do func(i int)) {
	start := time.Now()
	do(0)
	var taken atomic.Int64
	work := func() {
		for i := int(taken.Add(1)); i < n; i = int(taken.Add(1)) {
			do(i)
		}
	}
	var others sync.WaitGroup
	if n > 1 && time.Since(start)*time.Duration(n) > longBatch {
		for range min(n-1, overload.Processors()) - 1 {
			others.Go(work)
		}
	}
	work()
	others.Wait()
}

// operate does one step of an operation.
func (r *request) operate(o *wire.Operation, result *wire.Result) error {
	return r.use(actionOfFunction[ck.Function(o.Function)], "", o.Mech, func(u cryptounit.EP11) error { return step(u, o, result) })
}

func step(u cryptounit.EP11, o *wire.Operation, result *wire.Result) (err error) {
	f := ck.Function(o.Function)
	switch isFirst := len(o.State) == 0; {
	case isFirst && o.More:
		result.State, result.Output, err = u.Begin(f, o.Mech.Cryptoki(), o.Key, o.Data)
	case isFirst:
		result.Output, err = u.Single(f, o.Mech.Cryptoki(), o.Key, o.Data, o.Signature)
	case o.More:
		result.State, result.Output, err = u.Update(f, o.State, o.Data)
	default:
		result.Output, err = u.Finish(f, o.State, o.Data, o.Signature)
	}
	return err
}

func operateWithPIN(r *request, in *wire.OperationWithPIN) (*wire.Result, error) {
	o, f, result := in.Operation, ck.Function(in.Operation.GetFunction()), new(wire.Result)
	if f != ck.Sign && f != ck.Decrypt {
		return nil, ck.CKR_ARGUMENTS_BAD.With("only a signature or a decryption takes a PIN")
	}
	if err := checkParameter(o.Mech); err != nil {
		return nil, err
	}
	user := ep11.Authentication{Login: loginOf(in.Session), PIN: in.PIN, Request: idOf(in.RequestID)}
	err := r.EP11.UseWithPIN(r.ctx, r.caller, actionOfFunction[f], user, mechanism.Name(o.Mech.GetMechanism()), func(u cryptounit.EP11) error {
		u.Turns = r
		defer r.endTurn()
		return step(u, o, result)
	})
	if r.turn.rejected { // package kms does not know this error
		err = overload.ErrBusy
	}
	return result, err
}
