package kmip

import (
	"context"
	"maps"
	"slices"

	"tumbler/fsm"
	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/core"
	"tumbler/kms"
)

// Operation is an operation, with the number of KMIP.
type Operation uint32

// The operations that Tumbler serves.
const (
	Create           Operation = 0x01
	CreateKeyPair    Operation = 0x02
	Register         Operation = 0x03
	Locate           Operation = 0x08
	Get              Operation = 0x0A
	GetAttributes    Operation = 0x0B
	GetAttributeList Operation = 0x0C
	AddAttribute     Operation = 0x0D
	ModifyAttribute  Operation = 0x0E
	DeleteAttribute  Operation = 0x0F
	Activate         Operation = 0x12
	Revoke           Operation = 0x13
	Destroy          Operation = 0x14
	Query            Operation = 0x18
	DiscoverVersions Operation = 0x1E
	Encrypt          Operation = 0x1F
	Decrypt          Operation = 0x20
)

// LatestMinor is the highest minor version of KMIP 1.
const LatestMinor = 4

type handler struct {
	action kms.Action
	since  int // minor version from which Query names the operation. Earlier ones can call it too
	fields []ttlv.Rule
	do     func(*call) error
}

func handlers() map[Operation]handler {
	id, attribute, template := ttlv.Optional(ttlv.UniqueIdentifier), ttlv.One(ttlv.Attribute), ttlv.Optional(ttlv.TemplateAttribute)
	type rules = []ttlv.Rule
	crypt := append(optional(ttlv.CryptographicParameters, ttlv.IVCounterNonce, ttlv.InitIndicator, ttlv.FinalIndicator,
		ttlv.AuthenticatedEncryptionAdditionalData), id, ttlv.One(ttlv.Data))
	return map[Operation]handler{
		Create: {"kmip.create", 0, rules{ttlv.One(ttlv.ObjectType), template}, (*call).create},
		CreateKeyPair: {"kmip.create.pair", 0,
			optional(ttlv.CommonTemplateAttribute, ttlv.PrivateKeyTemplateAttribute, ttlv.PublicKeyTemplateAttribute), (*call).createKeyPair},
		Register: {"kmip.register", 0, append(optional(slices.Collect(maps.Values(objectTags))...), ttlv.One(ttlv.ObjectType), template), (*call).register},
		Locate: {"kmip.locate", 0,
			append(optional(ttlv.MaximumItems, ttlv.OffsetItems, ttlv.StorageStatusMask, ttlv.ObjectGroupMember), ttlv.Many(ttlv.Attribute), template), (*call).locate},
		Get: {"kmip.get", 0, append(optional(ttlv.KeyFormatType, ttlv.KeyWrapType, ttlv.KeyCompressionType, ttlv.KeyWrappingSpecification), id), (*call).get},

		GetAttributes:    {"kmip.attributes.get", 0, rules{id, ttlv.Many(ttlv.AttributeName)}, (*call).getAttributes},
		GetAttributeList: {"kmip.attributes.list", 0, rules{id}, (*call).getAttributeList},
		AddAttribute:     {"kmip.attributes.add", 0, rules{id, attribute}, (*call).addAttribute},
		ModifyAttribute:  {"kmip.attributes.modify", 0, rules{id, attribute}, (*call).modifyAttribute},
		DeleteAttribute:  {"kmip.attributes.delete", 0, rules{id, ttlv.One(ttlv.AttributeName), ttlv.Optional(ttlv.AttributeIndex)}, (*call).deleteAttribute},

		Activate: {"kmip.activate", 0, rules{id}, (*call).activate},
		Revoke:   {"kmip.revoke", 0, rules{id, ttlv.One(ttlv.RevocationReason), ttlv.Optional(ttlv.CompromiseOccurrenceDate)}, (*call).revoke},
		Destroy:  {"kmip.destroy", 0, rules{id}, (*call).destroy},

		Query:            {"kmip.query", 0, rules{ttlv.Many(ttlv.QueryFunction)}, (*call).query},
		DiscoverVersions: {"kmip.versions", 1, rules{ttlv.Many(ttlv.ProtocolVersion)}, (*call).discoverVersions},

		Encrypt: {"kmip.encrypt", 2, crypt, (*call).encrypt},
		Decrypt: {"kmip.decrypt", 2, append(slices.Clip(crypt), ttlv.Optional(ttlv.AuthenticatedEncryptionTag)), (*call).decrypt},
	}
}

var served = handlers()

// ActionOther is the action of an operation that is not served, and of a malformed message.
const ActionOther kms.Action = "kmip.other"

// Action returns the name of an operation in the audit log.
func (o Operation) Action() kms.Action {
	if h, ok := served[o]; ok {
		return h.action
	}
	return ActionOther
}

func (o Operation) onlyReads() bool {
	return slices.Contains([]Operation{Locate, Get, GetAttributes, GetAttributeList, Query, DiscoverVersions, Encrypt, Decrypt}, o)
}

// Request is one operation of a batch.
type Request struct {
	Operation Operation
	Payload   ttlv.Item
	Minor     int // version of KMIP 1, up to LatestMinor
	Room      int // the most bytes that the response payload may have
	// Refusal, if set, is why the server rejects the request. Do then only identifies
	// the client, for the audit log, and returns this error.
	Refusal error
	// Placeholder is the ID Placeholder, which the operations of a batch share (section 4).
	Placeholder *string
}

// IsHeavy reports whether a request can compute for long, or read many records.
func (r Request) IsHeavy() bool {
	hasName := func(item ttlv.Item) bool {
		a := attributeOf(item)
		return a.name == nameName && a.value.Has(ttlv.NameValue)
	}
	return r.Operation == CreateKeyPair || r.Operation == Locate && !slices.ContainsFunc(r.Payload.Items, hasName)
}

// call is one operation of a client.
type call struct {
	*kms.Call
	Request
	member
	service  Service
	ctx      context.Context
	response ttlv.Item
}

// Do does one operation for a client, and returns the response payload. The caller should erase it
// after use. It may share memory with the request.
func (s Service) Do(ctx context.Context, caller kms.Caller, client Client, r Request) (ttlv.Item, error) {
	h, ok := served[r.Operation]
	if !ok || slices.Contains([]Operation{Create, CreateKeyPair, Register, Locate}, r.Operation) {
		*r.Placeholder = "" // after a failure, the rest of the batch must not get an earlier object
	}
	c := &call{Request: r, service: s, ctx: ctx}
	var err error
	c.Call, err = s.kms.BeginKMIP(ctx, caller, r.Operation.Action(), func(begun *kms.Call) (_ fsm.ID, name string, err error) {
		if c.member, err = identify(begun, client); c.id != (fsm.ID{}) {
			name = c.adapter.Name + "/" + c.name
		}
		return c.id, name, err
	})
	if err != nil {
		return ttlv.Item{}, err
	}
	defer c.End()
	switch {
	case r.Refusal != nil:
		return ttlv.Item{}, r.Refusal
	case !ok:
		return ttlv.Item{}, ErrUnknownOperation.WithDetail("operation 0x%02X is not supported: Query lists those that are", uint32(r.Operation))
	case r.Operation == Register && r.Payload.Has(ttlv.ObjectType) && objectTags[ObjectType(r.Payload.Field(ttlv.ObjectType).Enum())] == 0:
		return ttlv.Item{}, ErrUnsupported.WithDetail("this Object Type is not supported: Query lists those that are")
	}
	if err := check(r.Payload, h.fields...); err != nil {
		return ttlv.Item{}, err
	}
	if err := c.spendRate(); err != nil {
		return ttlv.Item{}, err
	}
	isRepeated := false
	err = c.Retry(func() (err error) {
		if isRepeated {
			c.member, err = identify(c.Call, client)
		}
		if isRepeated = true; err != nil {
			return err
		}
		if c.View().Sites().RefusesChanges() && !r.Operation.onlyReads() { // also if it finds its change done
			return fsm.ErrSecondSite
		}
		return h.do(c)
	})
	if err != nil {
		c.response.Erase()
		return ttlv.Item{}, err
	}
	return c.response, nil
}

// spendRate counts the operation for the rate of the key ring that has the adapter's root key.
// Clients use the two exceptions to see whether the server is up.
func (c *call) spendRate() error {
	if c.Operation == Query || c.Operation == DiscoverVersions {
		return nil
	}
	key, err := c.Key(kms.FormatID(c.adapter.RootKey))
	if err != nil {
		return err
	}
	return core.KeyCall{Call: *c.Call}.SpendRate(key.Metadata.KeyRing)
}

// check returns the error of ttlv.Item.Check as one for clients.
func check(item ttlv.Item, rules ...ttlv.Rule) error {
	if err := item.Check(rules...); err != nil {
		return kms.ErrBadBody.WithDetail("%v", err)
	}
	return nil
}

// respond sets the response payload. Call it before a change, so that a client never gets
// ErrResponseTooLarge for something that was done.
func (c *call) respond(fields ...ttlv.Item) error {
	c.response = ttlv.Structure(ttlv.ResponsePayload, fields...)
	if size := c.response.Size(); size > c.Room {
		return ErrResponseTooLarge.WithDetail("the result has %d bytes, and the response has room for %d", size, max(c.Room, 0))
	}
	return nil
}

func (c *call) change() Change {
	if c.id == (fsm.ID{}) { // Service.CreateKey
		return changeByCaller(c.Call)
	}
	return Change{fsm.TimeOf(c.Now()), c.name, c.id}
}

// commit responds with fields, and stores objects.
func (c *call) commit(objects []*object, fields ...ttlv.Item) error {
	if err := c.respond(fields...); err != nil {
		return err
	}
	command := c.change().command()
	command.Grows = c.Operation == AddAttribute || c.Operation == ModifyAttribute
	for _, o := range objects {
		o.noteChange(c.change())
		command.Put = append(command.Put, o.Next())
	}
	if c.id == (fsm.ID{}) { // so that of two calls of Service.CreateKey at once, one checks its name again
		command.Put = append(command.Put, c.adapter.Next())
	}
	return c.Propose(command)
}

// update stores one changed object, and responds with its id and further fields.
func (c *call) update(o *object, fields ...ttlv.Item) error {
	return c.commit([]*object{o}, append([]ttlv.Item{idField(o)}, fields...)...)
}

func idField(o *object) ttlv.Item { return ttlv.Text(ttlv.UniqueIdentifier, o.id()) }

// anyObject returns the object that the request or the ID Placeholder names. detail is for the
// audit log.
func (c *call) anyObject(detail string) (*object, error) {
	text := *c.Placeholder
	if c.Payload.Has(ttlv.UniqueIdentifier) {
		text = c.Payload.Field(ttlv.UniqueIdentifier).Text()
	} else if text == "" {
		return nil, ErrNotFound.WithDetail("the request has no Unique Identifier, and no earlier operation of its batch has found exactly one object")
	}
	id, _ := kms.ParseID(text)
	if err := c.Audit(id, detail); err != nil {
		return nil, err
	}
	return findObject(c.Call, c.adapter.ID, text)
}

// object is like anyObject, but returns no destroyed object.
func (c *call) object(detail string) (*object, error) {
	o, err := c.anyObject(detail)
	if err == nil && o.isDestroyed() {
		err = ErrNotFound.WithDetail("object %s was destroyed. Until %s, a Manager can restore it with `tumbler kmip object restore`",
			o.id(), o.Content.Destroyed.At.Time().Add(RestoreTime).Format("2006-01-02"))
	}
	return o, err
}

// Version returns the Protocol Version of KMIP 1.minor.
func Version(minor int) ttlv.Item {
	return ttlv.Structure(ttlv.ProtocolVersion, ttlv.Integer(ttlv.ProtocolVersionMajor, 1), ttlv.Integer(ttlv.ProtocolVersionMinor, minor))
}

// discoverVersions lists the versions that both sides have, the latest first (section 4.26).
func (c *call) discoverVersions() error {
	var both []ttlv.Item
	for minor := LatestMinor; minor >= 0; minor-- {
		if v := Version(minor); len(c.Payload.Items) == 0 || slices.ContainsFunc(c.Payload.Items, func(given ttlv.Item) bool { return contains(given, v) }) {
			both = append(both, v)
		}
	}
	return c.respond(both...)
}

// query answers the functions that name operations, objects and the server (section 4.25). The
// answers to all others are empty lists.
func (c *call) query() error {
	const operations, objects, server = 1, 2, 3
	asks := func(function uint32) bool {
		return slices.ContainsFunc(c.Payload.Items, func(item ttlv.Item) bool { return item.Enum() == function })
	}
	var fields []ttlv.Item
	all := handlers() // the variable served would be an initialization cycle
	for _, operation := range slices.Sorted(maps.Keys(all)) {
		fields = append(fields, ttlv.Enum(ttlv.Operation, operation).If(asks(operations) && all[operation].since <= c.Minor))
	}
	for _, t := range slices.Sorted(maps.Keys(objectTags)) {
		fields = append(fields, ttlv.Enum(ttlv.ObjectType, t).If(asks(objects)))
	}
	return c.respond(append(fields, ttlv.Text(ttlv.VendorIdentification, "Tumbler").If(asks(server)), ttlv.Structure(ttlv.ServerInformation).If(asks(server)))...)
}
