package audit

import (
	"cmp"
	"context"
	"crypto/rand"
	"net/netip"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"tumbler/cryptounit/order"
)

// Call is a call that the audit log records. Log.Begin creates it when the call arrives, and End
// writes its last entry before the call is answered. Its methods are not safe for concurrent use.
type Call struct {
	// Event has the fields of the entries. The API fills them in while it processes the call. An
	// empty Caller means that the call has no valid credentials. Until Caller is known, Action must
	// be one of a few constants, since summaries count calls by action.
	Event
	// Operator reports that an operator makes the call. Such a call can also use the reserved
	// disk space: an operator must be able to cancel a rotation, for instance.
	Operator bool

	line         Line // the entry that is written. line.Call points to Event
	log          *Log
	startTime    time.Time
	startCalled  bool // Start was called: the call is a change
	startWritten bool // the log has the entry of Start, so End can use the reserved disk space
	ended        bool
}

// Begin returns the Call for an API call that has just arrived.
func (l *Log) Begin(action, correlation, address string) *Call {
	c := &Call{log: l, startTime: time.Now(), Event: Event{Action: action, CorrelationID: correlation, Address: address}}
	c.line.Call = &c.Event
	return c
}

// Another returns the Call for a second action that the same API call does.
func (c *Call) Another() *Call { return c.log.Begin(c.Action, c.CorrelationID, c.Address) }

type callKey struct{}

// WithCall returns a context that carries a call.
func WithCall(ctx context.Context, c *Call) context.Context {
	return context.WithValue(ctx, callKey{}, c)
}

// CallFromContext returns the call that a context carries, or nil.
func CallFromContext(ctx context.Context) *Call {
	c, _ := ctx.Value(callKey{}).(*Call)
	return c
}

// Ready returns ErrUnwritable if the log cannot be written at the moment. The call must then be
// rejected.
func (c *Call) Ready() error { return c.log.checkWritable(c.Operator) }

// Start writes an entry which says that the call is about to change the keys with these ids. It
// returns when the entry is on the disk. If it returns an error, which is ErrUnwritable, the change
// must not be made.
func (c *Call) Start(keys ...string) error {
	c.startCalled = true
	if len(keys) == 1 {
		c.Key, keys = keys[0], nil
	}
	c.Keys = keys
	err := c.writeEntry(Started, "")
	c.startWritten = c.startWritten || err == nil
	return err
}

// End writes the entry with the result of the call, and the code of the error if there was one. If
// the call has no valid credentials, End only counts it for a summary. The call must not be
// answered before End returns. If the call made a change, the entry is on the disk then. If End
// returns an error, which is ErrUnwritable, the caller must not get the result. Further calls of
// End do nothing.
func (c *Call) End(outcome Outcome, code string) error {
	if c.ended {
		return nil
	}
	c.ended = true
	if c.Caller == "" {
		c.log.countUnauthenticated(c.Address, c.Action)
		return nil
	}
	err := c.writeEntry(outcome, code)
	if err != nil {
		c.log.countMissing()
	}
	return err
}

// EndAll is like End with the outcome Done, for several authenticated calls. One write takes all
// their entries.
func (l *Log) EndAll(calls []*Call) error {
	lines, durable := make([]*Line, len(calls)), false
	for i, c := range calls {
		c.ended, lines[i], durable = true, c.entry(Done, ""), durable || c.startCalled
	}
	err := l.writeLines(durable, false, lines...)
	for i := 0; err != nil && i < len(calls); i++ {
		l.countMissing()
	}
	return err
}

// IsChange reports whether Start was called.
func (c *Call) IsChange() bool { return c.startCalled }

func (c *Call) writeEntry(outcome Outcome, code string) error {
	return c.log.writeLines(c.startCalled, c.Operator || c.startWritten, c.entry(outcome, code))
}

// entry returns a line with the current fields of Event. It shortens the texts that callers choose.
func (c *Call) entry(outcome Outcome, code string) *Line {
	c.Outcome, c.Code, c.Microseconds = outcome, code, time.Since(c.startTime).Microseconds()
	for _, text := range []*string{&c.Action, &c.Name, &c.Person, &c.Key, &c.Alias, &c.Detail, &c.CorrelationID, &c.Address} {
		*text = truncateMiddle(*text)
	}
	return &c.line
}

// truncateMiddle returns a text as valid UTF-8. It removes the middle of a text with more than 512
// bytes.
func truncateMiddle(text string) string {
	if len(text) > 512 {
		text = text[:250] + " … " + text[len(text)-250:]
	}
	if utf8.ValidString(text) { // much faster than ToValidUTF8
		return text
	}
	return strings.ToValidUTF8(text, "?")
}

// CorrelationID returns given, the correlation id from the caller, if it has 1 to 128 visible ASCII
// characters. Otherwise it returns a random UUID.
func CorrelationID(given string) string {
	if given != "" && len(given) <= 128 && !strings.ContainsFunc(given, func(c rune) bool { return c <= ' ' || c > '~' }) {
		return given
	}
	var id order.ID
	rand.Read(id[:])
	id[6], id[8] = id[6]&0x0f|0x40, id[8]&0x3f|0x80
	return id.String()
}

const (
	summaryInterval = time.Minute // how long a summary counts calls before it is written
	maxAddresses    = 64          // how many addresses have their own summary
	otherAddresses  = "others"    // address in the summary of all other addresses
)

// summaries counts the calls without valid credentials by address. They are written after
// summaryInterval.
type summaries struct {
	since     time.Time // when the first of these calls came
	byAddress map[string]*Summary
}

// countUnauthenticated counts a call without valid credentials.
func (l *Log) countUnauthenticated(address, action string) {
	network := networkOf(address)
	l.mu.Lock()
	defer l.mu.Unlock()
	s := &l.summaries
	if len(s.byAddress) == 0 {
		s.since, s.byAddress = time.Now(), map[string]*Summary{}
	}
	if s.byAddress[network] == nil && len(s.byAddress) >= maxAddresses {
		network = otherAddresses
	}
	summary := s.byAddress[network]
	if summary == nil {
		summary = &Summary{Address: network, Since: cmp.Or(l.config.Now(), time.Now()).UTC(), Actions: map[string]int{}}
		s.byAddress[network] = summary
	}
	summary.Calls++
	summary.Actions[action]++
}

// networkOf returns the IPv4 address of a caller, or the first 64 bits of its IPv6 address, since
// one machine can use all addresses with the same first 64 bits. address also has the port.
func networkOf(address string) string {
	parsed, err := netip.ParseAddrPort(address)
	if err != nil {
		return otherAddresses
	}
	ip := parsed.Addr().Unmap().WithZone("")
	if ip.Is4() {
		return ip.String()
	}
	network, err := ip.Prefix(64)
	if err != nil {
		return otherAddresses
	}
	return network.String()
}

// queueSummaries adds the summaries to the pending lines if summaryInterval has passed, or if now
// is the zero time. The caller holds l.mu.
func (l *Log) queueSummaries(now time.Time) error {
	if s := &l.summaries; len(s.byAddress) == 0 || !now.IsZero() && now.Sub(s.since) < summaryInterval {
		return nil
	}
	all := make([]*Summary, 0, len(l.summaries.byAddress))
	for _, summary := range l.summaries.byAddress {
		all = append(all, summary)
	}
	slices.SortFunc(all, func(a, b *Summary) int { return strings.Compare(a.Address, b.Address) })
	for _, summary := range all {
		if err := l.queueLine(&Line{Unauthenticated: summary}, nil); err != nil {
			return err
		}
	}
	l.summaries = summaries{}
	return nil
}
