package orchestrator

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"tumbler/fsm"
	"tumbler/internal/format/recordlist"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/label"
)

// Template says what new keys are like, and to which keystores they go.
type Template struct {
	Entry
	Version      uint32   `cbor:"10,keyasint"` // grows with each change that matters to its keys
	Types        []string `cbor:"11,keyasint"` // TypeUserDefined, TypeShadow or TypeSystem
	Archived     bool     `cbor:"12,keyasint,omitempty"`
	NamingScheme string   `cbor:"13,keyasint,omitempty"` // makes the label of a new key that has none, see expand
	Targets      []Target `cbor:"14,keyasint"`

	Bits       int    `cbor:"15,keyasint"` // size of its AES keys
	State      State  `cbor:"16,keyasint"` // of a new key: PreActivation or Active
	Activation Period `cbor:"17,keyasint"` // from the creation of a key to its activation date
	Expiration Period `cbor:"18,keyasint"` // from the activation date to the expiration date
	RotationRules

	Keys int `cbor:"-"` // how many keys follow it
}

func (*Template) describe() (fsm.RecordKind, []fsm.ID, fsm.Time) { return fsm.KindTemplate, nil, 0 }

// RotationRules say how a key is rotated.
type RotationRules struct {
	Rotation             Period `cbor:"19,keyasint,omitempty"` // age of a version at which the key gets the next one; "": never
	DeactivateOnRotation bool   `cbor:"20,keyasint,omitempty"` // older versions are deactivated when a new one is in use
}

// Target selects the keystores of a vault that have a type, and are in a group.
type Target struct {
	Type         keystore.Type `cbor:"1,keyasint"`
	Group        string        `cbor:"2,keyasint"`
	NamingScheme string        `cbor:"3,keyasint,omitempty"` // makes the key's name in these keystores; "": <label>
}

// Types of templates in the interface /api/v4. Lists leave out a shadow template until it is
// exposed. Otherwise the types mean nothing.
const (
	TypeUserDefined = "user_defined"
	TypeShadow      = "shadow"
	TypeSystem      = "system"
)

// Algorithm is the algorithm of all managed keys.
const Algorithm = "aes"

// TemplateFields are the fields of a Request for a template. A new template needs Targets. Its
// other defaults are an active key of 256 bits for one year.
type TemplateFields struct {
	Algorithm    *string   `cbor:"1,keyasint,omitempty"`
	Types        *[]string `cbor:"2,keyasint,omitempty"`
	Archived     *bool     `cbor:"3,keyasint,omitempty"`
	NamingScheme *string   `cbor:"4,keyasint,omitempty"`
	// Targets replace those of the template. One without a type keeps the type of the target in its
	// position, and also its naming scheme if it has none.
	Targets *[]Target `cbor:"5,keyasint,omitempty"`

	Bits                 *int    `cbor:"6,keyasint,omitempty"`
	State                *State  `cbor:"7,keyasint,omitempty"`
	Activation           *Period `cbor:"8,keyasint,omitempty"`
	Expiration           *Period `cbor:"9,keyasint,omitempty"`
	Rotation             *Period `cbor:"10,keyasint,omitempty"`
	DeactivateOnRotation *bool   `cbor:"11,keyasint,omitempty"`
}

func updateTemplate(c *call, r Request, t *Template, p *plan) error {
	f := r.Template
	if t.revision == 0 {
		t.Types, t.Bits, t.State, t.Activation, t.Expiration = []string{TypeUserDefined}, 256, Active, "P0D", "P1Y"
	}
	before := t.rules()
	if f.Algorithm != nil && *f.Algorithm != Algorithm {
		return ErrUnsupported.WithDetail("algorithm: Tumbler has no managed keys with the algorithm %.40q, only %s", *f.Algorithm, Algorithm)
	}
	if f.Targets != nil {
		targets := slices.Clone(*f.Targets)
		for i := range min(len(targets), len(t.Targets)) {
			if targets[i].Type == "" {
				targets[i].Type, targets[i].NamingScheme = t.Targets[i].Type, cmp.Or(targets[i].NamingScheme, t.Targets[i].NamingScheme)
			}
		}
		t.Targets = targets
	}
	assign(&t.Types, f.Types)
	assign(&t.Archived, f.Archived)
	assign(&t.NamingScheme, f.NamingScheme)
	assign(&t.Bits, f.Bits)
	assign(&t.State, f.State)
	assign(&t.Activation, f.Activation)
	assign(&t.Expiration, f.Expiration)
	assign(&t.Rotation, f.Rotation)
	assign(&t.DeactivateOnRotation, f.DeactivateOnRotation)
	if err := cmp.Or(t.check(), c.setNames(r, p)); err != nil {
		return err
	}
	if f.Types != nil {
		p.note("types %q", t.Types)
	}
	if f.Archived != nil {
		p.note("archived: %t", t.Archived)
	}
	if f.NamingScheme != nil {
		p.note("naming scheme %q", t.NamingScheme)
	}
	if t.rules() != before || t.revision == 0 {
		t.Version++
		p.note("%s", t.rules())
	}
	return nil
}

// rules returns everything that matters to the keys of the template, as text.
func (t *Template) rules() string {
	var targets []string
	for _, target := range t.Targets {
		targets = append(targets, strings.TrimSpace(fmt.Sprintf("%s in group %q %s", target.Type, target.Group, target.NamingScheme)))
	}
	return fmt.Sprintf("AES-%d, %s, activation %s, expiration %s, rotation %s, deactivate on rotation: %t, keystores: %s",
		t.Bits, t.State, t.Activation, t.Expiration, cmp.Or(t.Rotation, "none"), t.DeactivateOnRotation, strings.Join(targets, "; "))
}

func (t *Template) check() error {
	isUnknown := func(name string) bool { return name != TypeUserDefined && name != TypeShadow && name != TypeSystem }
	switch {
	case t.Bits != 128 && t.Bits != 192 && t.Bits != 256:
		return kms.ErrInvalidField.WithDetail("size: %d; want 128, 192 or 256", t.Bits)
	case t.State != Active && t.State != PreActivation:
		return kms.ErrInvalidField.WithDetail("state: want %s or %s", Active, PreActivation)
	case len(t.Types) == 0 || len(t.Types) > 3 || slices.ContainsFunc(t.Types, isUnknown):
		return kms.ErrInvalidField.WithDetail("type: want %s, %s or %s", TypeUserDefined, TypeShadow, TypeSystem)
	case len(t.Targets) == 0 || len(t.Targets) > MaxCopies:
		return kms.ErrInvalidField.WithDetail("keystores: %d; want 1 to %d", len(t.Targets), MaxCopies)
	}
	err := cmp.Or(t.Activation.check("activation_date"), t.Expiration.check("expiration_date"), t.RotationRules.check(), checkScheme(t.NamingScheme))
	for _, target := range t.Targets {
		err = cmp.Or(err, checkType(target.Type), checkGroups([]string{target.Group}), checkScheme(target.NamingScheme), checkBits(target.Type, t.Bits))
	}
	return err
}

func checkBits(t keystore.Type, bits int) error {
	if t == keystore.TypeAWS && bits != 256 {
		return kms.ErrInvalidField.WithDetail("size: AWS KMS imports only keys of 256 bits, not of %d", bits)
	}
	return nil
}

func (r RotationRules) check() error {
	if r.Rotation == "" {
		return nil
	}
	if err := r.Rotation.check("rotation_period"); err != nil || r.Rotation.after(1) != 1 {
		return err
	}
	return kms.ErrInvalidField.WithDetail("rotation_period: %s is no time at all; for no rotation give an empty text", r.Rotation)
}

func setArchived(archived bool) func(*call, Request, *Template, *plan) error {
	return func(_ *call, _ Request, t *Template, _ *plan) error {
		t.Archived = archived
		return nil
	}
}

func exposeTemplate(_ *call, _ Request, t *Template, _ *plan) error {
	if !slices.Contains(t.Types, TypeShadow) {
		return ErrState.WithDetail("the template %q is not a shadow template", t.Name)
	}
	t.Types = append(slices.DeleteFunc(t.Types, func(name string) bool { return name == TypeShadow || name == TypeUserDefined }), TypeUserDefined)
	return nil
}

func (c *call) completeTemplate(t *Template) (err error) {
	t.Keys, err = c.countKeysOf(recordlist.Template, &t.Entry)
	return err
}

func checkTemplateIsUnused(c *call, t *Template) error {
	if err := c.completeTemplate(t); err != nil || t.Keys == 0 {
		return err
	}
	return ErrInUse.WithDetail("keys follow the template %q (%d): destroy and delete them first, or archive the template", t.Name, t.Keys)
}

// targetOf returns the first target that selects a keystore, or nil.
func (t *Template) targetOf(k *Keystore) *Target {
	for i, target := range t.Targets {
		if k.Closing == "" && k.Connection.Type == target.Type && slices.Contains(k.Groups, target.Group) {
			return &t.Targets[i]
		}
	}
	return nil
}

// Period is a length of time in the form of ISO 8601, such as P1Y6M, P90D or PT12H.
type Period string

var periodPattern = regexp.MustCompile(`^P(?:(\d{1,2})Y)?(?:(\d{1,3})M)?(?:(\d{1,3})W)?(?:(\d{1,4})D)?(?:T(?:(\d{1,4})H)?(?:(\d{1,4})M)?(?:(\d{1,4})S)?)?$`)

// lastTime is later than every date of a key. Times in nanoseconds end in the year 2262.
var lastTime = time.Date(2200, 1, 1, 0, 0, 0, 0, time.UTC)

func (p Period) check(field string) error {
	if !periodPattern.MatchString(string(p)) || strings.HasSuffix(string(p), "P") || strings.HasSuffix(string(p), "T") {
		return kms.ErrInvalidField.WithDetail("%s: %.40q is not a period such as P1Y6M, P90D or PT12H", field, p)
	}
	return nil
}

// after returns the end of the period if it begins at start, but at most lastTime. The period must
// be valid.
func (p Period) after(start fsm.Time) fsm.Time {
	var n [8]int
	for i, digits := range periodPattern.FindStringSubmatch(string(p)) {
		n[i], _ = strconv.Atoi(digits) // a missing part is 0
	}
	end := start.Time().AddDate(n[1], n[2], 7*n[3]+n[4]).Add(time.Duration((n[5]*60+n[6])*60+n[7]) * time.Second)
	if end.After(lastTime) {
		end = lastTime
	}
	return fsm.TimeOf(end)
}

// Tag is a value for a tag in a naming scheme.
type Tag struct {
	Name  string `cbor:"1,keyasint"`
	Value string `cbor:"2,keyasint"`
}

var (
	schemeTag     = regexp.MustCompile(`<[A-Za-z0-9_-]+>`)
	notInKeystore = regexp.MustCompile(`[^A-Za-z0-9_-]`)
)

func checkScheme(scheme string) error {
	if strings.ContainsAny(schemeTag.ReplaceAllString(scheme, ""), "<>") {
		return kms.ErrInvalidField.WithDetail("naming_scheme: a tag must have the form <name>, with letters, digits, - and _")
	}
	return checkText("naming_scheme", scheme, 0, 100, label.Check)
}

// expand replaces the tags of a naming scheme: <label> with the key's label, <yyyy>, <yy>, <mm>
// and <dd> with the day of its creation, and any tag with its value in Key.Tags, which counts
// first.
func (k *Key) expand(scheme string, created fsm.Time) (text string, err error) {
	day := created.Time()
	values := map[string]string{"label": k.Name, "yyyy": day.Format("2006"), "yy": day.Format("06"), "mm": day.Format("01"), "dd": day.Format("02")}
	for _, tag := range k.Tags {
		values[tag.Name] = tag.Value
	}
	text = schemeTag.ReplaceAllStringFunc(scheme, func(tag string) string {
		value := values[strings.Trim(tag, "<>")]
		if value == "" {
			err = kms.ErrInvalidField.WithDetail("label_tags: the naming scheme %q needs a value for %s", scheme, tag)
		}
		return value
	})
	return text, err
}

// nameIn returns the name of a key in the keystores of a target. Characters that some keystore
// would not take become a hyphen.
func (k *Key) nameIn(target *Target, created fsm.Time) (string, error) {
	name, err := k.expand(cmp.Or(target.NamingScheme, "<label>"), created)
	if name = notInKeystore.ReplaceAllString(name, "-"); err == nil && kms.CheckAlias(name) != nil {
		err = kms.ErrInvalidField.WithDetail("label: %q cannot be the name of a key in a keystore; want 2 to 90 characters, and not the word registrations", name)
	}
	if err == nil && strings.Trim(name, "-") == "" { // all such labels of one length would get the same name
		err = kms.ErrInvalidField.WithDetail("label: the key's name in a keystore would be %q; put a letter from A to Z or a digit into the label", name)
	}
	return name, err
}
