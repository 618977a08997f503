package managedkeys

import (
	"cmp"
	"context"
	"slices"
	"strconv"

	"tumbler/internal/format/recordlist"
	"tumbler/internal/service/listing"
	"tumbler/internal/service/route"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/orchestrator"
)

// States of a template.
const (
	archived   = "archived"
	unarchived = "unarchived"
)

type v4Template struct {
	v4Entry
	Vault           v4Reference     `json:"vault"`
	Name            string          `json:"name"`
	Version         uint32          `json:"version"`
	NamingScheme    string          `json:"naming_scheme,omitempty"`
	Types           []string        `json:"type" enum:"user_defined,shadow,system"`
	State           string          `json:"state" enum:"archived,unarchived"`
	Keys            int             `json:"keys_count"`
	Key             v4KeyProperties `json:"key"`
	Keystores       []v4Target      `json:"keystores"`
	ManagingSystems []string        `json:"managing_systems"`
}

// v4KeyProperties say what the keys of a template are like. An answer has all of them.
type v4KeyProperties struct {
	Size                 *string              `json:"size,omitempty" enum:"128,192,256"`
	Algorithm            *string              `json:"algorithm,omitempty" enum:"aes"`
	Activation           *orchestrator.Period `json:"activation_date,omitempty"`
	Expiration           *orchestrator.Period `json:"expiration_date,omitempty"`
	State                *orchestrator.State  `json:"state,omitempty" enum:"pre_activation,active"`
	Rotation             *orchestrator.Period `json:"rotation_period,omitempty"`
	DeactivateOnRotation *bool                `json:"deactivate_on_rotation,omitempty"`
}

// v4Target has the fields of orchestrator.Target.
type v4Target struct {
	Type         keystore.Type `json:"type,omitempty"`
	Group        string        `json:"group"`
	NamingScheme string        `json:"naming_scheme,omitempty"`
}

func templateState(t *orchestrator.Template) string {
	if t.Archived {
		return archived
	}
	return unarchived
}

func toV4Template(t *orchestrator.Template) *v4Template {
	return &v4Template{
		toV4Entry("templates", &t.Entry), vaultOf(&t.Entry), t.Name, t.Version, t.NamingScheme, t.Types, templateState(t), t.Keys,
		v4KeyProperties{new(strconv.Itoa(t.Bits)), new(orchestrator.Algorithm), &t.Activation, &t.Expiration, &t.State, &t.Rotation, &t.DeactivateOnRotation},
		mapSlice(t.Targets, func(target orchestrator.Target) v4Target { return v4Target(target) }), []string{managingSystem},
	}
}

type v4TemplateList struct {
	v4Page
	Templates []*v4Template `json:"templates"`
}

func toV4TemplateList(page v4Page, rows []*orchestrator.Template) *v4TemplateList {
	return &v4TemplateList{page, mapSlice(rows, toV4Template)}
}

var templateColumns = entryColumns(func(t *orchestrator.Template) *orchestrator.Entry { return &t.Entry },
	textColumn("name", beginsWith, func(t *orchestrator.Template) string { return t.Name }).sortedBy(recordlist.Name).foundBy(withNamePrefix),
	textColumn("naming_scheme", contains, func(t *orchestrator.Template) string { return t.NamingScheme }),
	textColumn("state", isAnyOf, templateState, archived, unarchived),
	textsColumn("type[]", isAnyOf, func(t *orchestrator.Template) []string { return t.Types }, filterTemplateTypes...),
	constantColumn[*orchestrator.Template]("key.algorithm", orchestrator.Algorithm, filterAlgorithms...),
	numberColumn("key.size", isAtNumber, func(t *orchestrator.Template) int { return t.Bits }),
	textsColumn("keystores[].type", isAnyOf, func(t *orchestrator.Template) []string {
		return mapSlice(t.Targets, func(target orchestrator.Target) string { return string(target.Type) })
	}, filterKeystoreTypes...),
	textsColumn("keystores[].group", isAnyOf, func(t *orchestrator.Template) []string {
		return mapSlice(t.Targets, func(target orchestrator.Target) string { return target.Group })
	}),
	constantColumn[*orchestrator.Template]("managing_systems", managingSystem, filterSystems...),
	numberColumn("keys_count", sortOnly, func(t *orchestrator.Template) int { return t.Keys }),
)

// listTemplates leaves out shadow templates, unless the query names types.
func (s *server) listTemplates(ctx context.Context, r route.Request, q listing.Query[*orchestrator.Template]) (listing.Page[*orchestrator.Template], error) {
	if !r.Query.Values.Has("type[]") {
		q.Filters = append(q.Filters, listing.Filter[*orchestrator.Template]{
			Matches: func(t *orchestrator.Template) bool { return !slices.Contains(t.Types, orchestrator.TypeShadow) },
			Subset:  listing.Whole(recordlist.Exposed),
		})
	}
	return s.orchestrator.TemplatePage(ctx, r.Caller, q, wantedVaults(r)...)
}

type v4TemplateChange struct {
	Name         *string         `json:"name,omitempty"`
	Description  *string         `json:"description,omitempty"`
	NamingScheme *string         `json:"naming_scheme,omitempty"`
	Key          v4KeyProperties `json:"key,omitzero"`
	Keystores    []v4Target      `json:"keystores,omitempty"`
}

func (b v4TemplateChange) fill(r *orchestrator.Request) error {
	k := b.Key
	r.Name, r.Description = b.Name, b.Description
	r.Template = orchestrator.TemplateFields{
		Algorithm: k.Algorithm, NamingScheme: b.NamingScheme, State: k.State, Activation: k.Activation, Expiration: k.Expiration, Rotation: k.Rotation,
		DeactivateOnRotation: k.DeactivateOnRotation,
	}
	if b.Keystores != nil {
		r.Template.Targets = new(mapSlice(b.Keystores, func(target v4Target) orchestrator.Target { return orchestrator.Target(target) }))
	}
	if k.Size == nil || k.Algorithm != nil && *k.Algorithm != orchestrator.Algorithm { // the error must name the algorithm, whose size may be a word
		return nil
	}
	bits, err := strconv.Atoi(*k.Size)
	if r.Template.Bits = &bits; err != nil {
		return kms.ErrInvalidField.WithDetail("size: %.40q; want 128, 192 or 256", *k.Size)
	}
	return nil
}

type v4NewTemplate struct {
	Vault            v4VaultID `json:"vault"`
	Types            *[]string `json:"type,omitempty" enum:"user_defined,shadow,system"`
	State            string    `json:"state,omitempty" enum:"archived,unarchived"`
	v4TemplateChange `required:"name keystores"`
}

func (b v4NewTemplate) fill(r *orchestrator.Request) error {
	if b.State != "" && b.State != archived && b.State != unarchived {
		return kms.ErrInvalidField.WithDetail("state: want %s or %s", archived, unarchived)
	}
	err := cmp.Or(b.Vault.fill(r), b.v4TemplateChange.fill(r))
	r.Template.Types, r.Template.Archived = b.Types, new(b.State == archived)
	return err
}
