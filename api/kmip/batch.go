package kmip

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"runtime/debug"
	"time"

	"tumbler/audit"
	"tumbler/internal/fair"
	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/call"
	kmipstore "tumbler/internal/service/kmip"
	"tumbler/kms"
	"tumbler/overload"
)

// Limits of a batch.
const (
	maxBatchItems   = 256
	maxResponseSize = 2 << 20
	maxItemIDSize   = 256 // of a Unique Batch Item ID
)

// Values of Batch Error Continuation Option. The default is to stop.
const (
	optionContinue = 1
	optionUndo     = 3
)

// batch is one request message, and its response (KMIP 1.4, sections 6 and 7).
type batch struct {
	*connection
	ctx    context.Context
	limits *overload.Call
	busy   error // not nil if the limits have rejected the request

	minor       int // version of the response
	room        int // bytes that the response can still take
	answered    int // bytes of the payloads so far
	correlation string
	placeholder string
	isRejected  bool // the client is not registered, or this node cannot tell
}

// answer returns the response to a request. refusal is why the request was not read, or nil.
func (b *batch) answer(data []byte, refusal error) ttlv.Item {
	var message ttlv.Item
	if refusal == nil {
		message, refusal = b.parse(data)
	}
	header := message.Field(ttlv.RequestHeader)
	b.correlation = audit.CorrelationID(header.Field(ttlv.ClientCorrelationValue).Text())
	b.room = maxResponseSize
	if limit := int(header.Field(ttlv.MaximumResponseSize).Int()); limit > 0 {
		b.room = min(b.room, limit)
	}
	b.room -= b.response(header, nil).Size()
	items := message.Fields(ttlv.BatchItem)
	if refusal != nil {
		var only ttlv.Item
		if len(items) == 1 { // some clients show no error without its operation
			only = items[0]
		}
		result, _ := b.do(only, refusal)
		return b.response(header, []ttlv.Item{result})
	}
	var results []ttlv.Item
	for _, item := range items {
		result, isDone := b.do(item, checkItem(item))
		results, b.room = append(results, result), b.room-result.Size()
		if !isDone && (b.isRejected || header.Field(ttlv.BatchErrorContinuationOption).Enum() != optionContinue) {
			break
		}
	}
	return b.response(header, results)
}

func (b *batch) response(request ttlv.Item, results []ttlv.Item) ttlv.Item {
	correlation := request.Field(ttlv.ClientCorrelationValue)
	header := ttlv.Structure(ttlv.ResponseHeader, kmipstore.Version(b.minor), ttlv.Date(ttlv.TimeStamp, time.Now().Unix()),
		correlation.If(correlation.Type == ttlv.TypeText && correlation.Tag.IsIn(b.minor)), ttlv.Integer(ttlv.BatchCount, len(results)))
	return ttlv.Structure(ttlv.ResponseMessage, append([]ttlv.Item{header}, results...)...)
}

// parse decodes a request, checks its header, and sets b.minor. After an error in the header, it
// still returns the message.
func (b *batch) parse(data []byte) (ttlv.Item, error) {
	message, err := ttlv.Decode(data)
	if err != nil {
		b.minor = minorOfMalformed(data)
		return ttlv.Item{}, kms.ErrBadBody.WithDetail("%v", err)
	}
	header, items := message.Field(ttlv.RequestHeader), message.Fields(ttlv.BatchItem)
	version := header.Field(ttlv.ProtocolVersion)
	major, minor := version.Field(ttlv.ProtocolVersionMajor).Int(), version.Field(ttlv.ProtocolVersionMinor).Int()
	if major == 1 && minor >= 0 {
		b.minor = int(min(minor, kmipstore.LatestMinor))
	}
	// A client is known by its certificate, so Authentication does not count. Every operation is
	// done at once and in order, which the other options allow.
	err = cmp.Or(message.Check(ttlv.One(ttlv.RequestHeader), ttlv.Many(ttlv.BatchItem)),
		header.Check(ttlv.One(ttlv.ProtocolVersion), ttlv.One(ttlv.BatchCount), ttlv.Optional(ttlv.MaximumResponseSize),
			ttlv.Optional(ttlv.ClientCorrelationValue), ttlv.Optional(ttlv.ServerCorrelationValue), ttlv.Optional(ttlv.AsynchronousIndicator),
			ttlv.Optional(ttlv.AttestationCapableIndicator), ttlv.Many(ttlv.AttestationType), ttlv.Optional(ttlv.Authentication),
			ttlv.Optional(ttlv.BatchErrorContinuationOption), ttlv.Optional(ttlv.BatchOrderOption), ttlv.Optional(ttlv.TimeStamp)),
		version.Check(ttlv.One(ttlv.ProtocolVersionMajor), ttlv.One(ttlv.ProtocolVersionMinor)))
	asksVersions := len(items) == 1 && kmipstore.Operation(items[0].Field(ttlv.Operation).Enum()) == kmipstore.DiscoverVersions
	switch count := header.Field(ttlv.BatchCount).Int(); {
	case err != nil:
		return message, kms.ErrBadBody.WithDetail("%v", err)
	case (major != 1 || minor < 0) && !asksVersions:
		return message, kms.ErrBadBody.WithDetail("KMIP %d.%d is not supported: set the client to a version from 1.0 to 1.%d", major, minor, kmipstore.LatestMinor)
	case count != int64(len(items)) || count == 0 || count > maxBatchItems:
		return message, kms.ErrBadBody.WithDetail("%v is %d, and the request has %d items; want the same number, from 1 to %d", ttlv.BatchCount, count, len(items), maxBatchItems)
	case count > 1 && header.Field(ttlv.BatchErrorContinuationOption).Enum() == optionUndo:
		return message, kmipstore.ErrUnsupported.WithDetail("a batch cannot be undone, so nothing was done: let it stop or continue after an error")
	}
	return message, nil
}

// minorOfMalformed returns the version at the usual place of a request that does not decode.
func minorOfMalformed(data []byte) int {
	const at = 2 * ttlv.HeaderSize
	for minor := range kmipstore.LatestMinor {
		if want := kmipstore.Version(minor).Encode(); len(data) >= at+len(want) && string(data[at:at+len(want)]) == string(want) {
			return minor
		}
	}
	return kmipstore.LatestMinor
}

func checkItem(item ttlv.Item) error {
	err := item.Check(ttlv.One(ttlv.Operation), ttlv.Optional(ttlv.UniqueBatchItemID), ttlv.One(ttlv.RequestPayload), ttlv.Many(ttlv.MessageExtension))
	if err != nil {
		return kms.ErrBadBody.WithDetail("%v", err)
	}
	if n := len(item.Field(ttlv.UniqueBatchItemID).Value); n > maxItemIDSize {
		return kms.ErrBadBody.WithDetail("%v has %d bytes; want at most %d", ttlv.UniqueBatchItemID, n, maxItemIDSize)
	}
	for _, extension := range item.Fields(ttlv.MessageExtension) {
		if extension.Field(ttlv.CriticalityIndicator).Bool() {
			return kmipstore.ErrUnsupported.WithDetail("no critical %v is supported", ttlv.MessageExtension)
		}
	}
	return nil
}

// do does the operation of one item, unless there is a refusal. It returns the item of the
// response, and whether the operation has succeeded.
func (b *batch) do(item ttlv.Item, refusal error) (result ttlv.Item, isDone bool) {
	const success, failed uint32 = 0, 1
	operation, id := item.Field(ttlv.Operation), item.Field(ttlv.UniqueBatchItemID)
	result = ttlv.Structure(ttlv.BatchItem, ttlv.Enum(ttlv.Operation, operation.Enum()).If(operation.Type == ttlv.TypeEnumeration),
		id.If(id.Type == ttlv.TypeBytes && len(id.Value) <= maxItemIDSize))
	status := ttlv.Enum(ttlv.ResultStatus, success)
	request := kmipstore.Request{
		Operation: kmipstore.Operation(operation.Enum()), Payload: item.Field(ttlv.RequestPayload), Minor: b.minor,
		Room: b.room - result.Size() - status.Size(), Refusal: refusal, Placeholder: &b.placeholder,
	}
	start, action := time.Now(), request.Operation.Action()
	entry := b.config.Audit.Begin(string(action), b.correlation, b.conn.RemoteAddr().String())
	payload, err := b.run(entry, request)
	if err == nil {
		err = call.EndEntry(entry)
	}
	if err == nil {
		b.config.OnCall(action, http.StatusOK, time.Since(start))
		result.Items = append(result.Items, status, payload)
		return result, true
	}
	payload.Erase()
	rejection := b.reject(entry, err)
	b.config.OnCall(action, rejection.Status, time.Since(start))
	result.Items = append(result.Items, ttlv.Enum(ttlv.ResultStatus, failed), ttlv.Enum(ttlv.ResultReason, reasonOf(rejection.Code, b.minor)))
	if message := ttlv.Text(ttlv.ResultMessage, messageOf(rejection, b.correlation)); result.Size()+message.Size() <= b.room {
		result.Items = append(result.Items, message)
	}
	return result, false
}

// run returns a panic as an error, so that odd input cannot stop the node.
func (b *batch) run(entry *audit.Call, request kmipstore.Request) (_ ttlv.Item, err error) {
	defer func() {
		if cause := recover(); cause != nil {
			err = fmt.Errorf("panic: %v\n%s", cause, debug.Stack())
		}
	}()
	if reason := b.config.RejectReason(); reason != nil {
		return ttlv.Item{}, reason
	}
	if b.busy == nil && b.adapter != "" && request.Refusal == nil && request.IsHeavy() {
		cost := overload.Cost{Heavy: 1}
		if request.Operation == kmipstore.Locate {
			cost = overload.Cost{Scan: true}
		}
		fair.SetTeam(b.ctx, fair.Team{Other: b.adapter})
		b.busy = b.limits.Admit(b.ctx, b.adapter, cost)
		defer b.limits.EndHeavy()
	}
	if b.busy != nil {
		request.Refusal = errBusy
	} else if b.ctx.Err() != nil {
		request.Refusal = kms.ErrUnavailable.WithDetail("the batch took too long: the limit is %v", b.timeout)
	}
	caller := kms.Caller{CorrelationID: b.correlation, RemoteAddr: entry.Address}
	payload, err := b.store.Do(audit.WithCall(b.ctx, entry), caller, b.client, request)
	// A large response counts like a large request, until the client has read it.
	if b.answered += payload.Size(); err == nil && b.answered > smallMessage {
		b.busy = b.limits.Admit(b.ctx, cmp.Or(b.adapter, entry.Caller), overload.Cost{Body: int64(payload.Size())})
	}
	if err == nil && b.busy != nil && !entry.IsChange() {
		err = errBusy
	}
	return payload, err
}

// reject writes an error to the audit log, and returns what the client learns about it. Many
// clients do not show the message, so the node's log names those that are not registered.
func (b *batch) reject(entry *audit.Call, err error) call.Rejection {
	rejection, cause := call.Explain(err)
	isUnknown := errors.Is(err, kmipstore.ErrUnknownClient)
	b.isRejected = isUnknown || b.adapter == "" && entry.Caller == ""
	if isUnknown || rejection.Status >= http.StatusInternalServerError {
		if skipped, allowed := b.logLimit.Allow(); allowed && isUnknown {
			b.config.Logger.Warn("rejected a KMIP client", "from", entry.Address, "reason", rejection.Problem, "skipped_lines", skipped)
		} else if allowed {
			b.config.Logger.Error("an operation of KMIP failed", "correlation", b.correlation, "action", entry.Action, "error", err, "cause", cause, "skipped_lines", skipped)
		}
	}
	_ = entry.End(rejection.Outcome(), string(rejection.Code)) // the log counts entries that it could not write
	return rejection
}
