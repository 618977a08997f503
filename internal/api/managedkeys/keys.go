package managedkeys

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"
	"time"

	"tumbler/fsm"
	"tumbler/internal/format/recordlist"
	"tumbler/internal/service/call"
	"tumbler/internal/service/listing"
	"tumbler/internal/service/route"
	"tumbler/keystore"
	"tumbler/kms"
	"tumbler/orchestrator"
)

type v4ManagedKey struct {
	v4Entry
	Vault                v4Reference             `json:"vault"`
	Template             v4TemplateReference     `json:"template"`
	Label                string                  `json:"label"`
	LabelTags            []v4Tag                 `json:"label_tags"`
	Version              uint32                  `json:"version"`
	PendingVersion       int                     `json:"pending_version,omitempty"`
	State                orchestrator.State      `json:"state" enum:"pre_activation,active,deactivated,destroyed"`
	Algorithm            string                  `json:"algorithm" enum:"aes"`
	Size                 string                  `json:"size" enum:"128,192,256"`
	Patterns             []v4VerificationPattern `json:"verification_patterns"`
	Activation           v4Day                   `json:"activation_date"`
	Expiration           v4Day                   `json:"expiration_date"`
	RotatedAt            v4Time                  `json:"rotated_at,omitempty"`
	Rotation             orchestrator.Period     `json:"rotation_period"`
	NextRotation         v4Time                  `json:"next_rotation_at,omitempty"`
	DeactivateOnRotation bool                    `json:"deactivate_on_rotation"`
	Unaligned            bool                    `json:"unaligned"`
	Keystores            []v4KeystoreReference   `json:"referenced_keystores"`
	Instances            []v4Instance            `json:"instances"`
	Statuses             []v4StatusInKeystore    `json:"status_in_keystores"`
	ManagingSystems      []string                `json:"managing_systems"`
}

type v4TemplateReference struct {
	v4Reference
	Types []string `json:"type"`
}

// v4Tag has the fields of orchestrator.Tag.
type v4Tag struct {
	Name  string `json:"name"`
	Value string `json:"value"`
}

type v4VerificationPattern struct {
	Method string `json:"method" enum:"ENC-ZERO"`
	Value  string `json:"value"`
}

type v4Instance struct {
	ID       string   `json:"id"` // of the keystore, which has one instance of a key
	Label    string   `json:"label_in_keystore"`
	Type     string   `json:"type" enum:"secret_key"`
	Keystore v4Target `json:"keystore"`
}

// managedVersion is an element of a list of keys, or of versions.
type managedVersion struct {
	*orchestrator.Key
	number uint32
}

func versionInUse(k *orchestrator.Key) managedVersion { return managedVersion{k, k.InUse} }

func (k managedVersion) state() orchestrator.State { return k.StateOf(k.number) }

func (k managedVersion) rotatedAt() fsm.Time {
	if k.number == 1 {
		return 0
	}
	return k.Versions[k.number-1].Created
}

// selected returns the copies in the keystores that the key should be in.
func (k managedVersion) selected() []orchestrator.Copy {
	return slices.DeleteFunc(slices.Clone(k.Copies), func(held orchestrator.Copy) bool { return held.Removed })
}

func (k managedVersion) keystoreTypes() []string {
	return mapSlice(k.selected(), func(held orchestrator.Copy) string { return string(held.Store.Connection.Type) })
}

func toV4Day(t fsm.Time) v4Day { return v4Day(t.Time().UTC().Format(time.DateOnly)) }

func toV4Key(k *orchestrator.Key) *v4ManagedKey { return toV4Version(versionInUse(k)) }

func toV4Version(k managedVersion) *v4ManagedKey {
	out := &v4ManagedKey{
		v4Entry: toV4Entry("managed_keys", &k.Entry), Vault: vaultOf(&k.Entry),
		Template: v4TemplateReference{toV4Reference("templates", k.Template, k.TemplateName), k.TemplateTypes},
		Label:    k.Name, LabelTags: mapSlice(k.Tags, func(tag orchestrator.Tag) v4Tag { return v4Tag(tag) }),
		Version: k.number, State: k.state(), Algorithm: orchestrator.Algorithm, Size: strconv.Itoa(k.Bits),
		Patterns:   []v4VerificationPattern{{"ENC-ZERO", fmt.Sprintf("%X", k.Versions[k.number-1].Check)}},
		Activation: toV4Day(k.Activation), Expiration: toV4Day(k.Expiration),
		RotatedAt: toV4Time(k.rotatedAt()), Rotation: k.Rotation, NextRotation: toV4Time(k.NextRotation()), DeactivateOnRotation: k.DeactivateOnRotation,
		Keystores: mapSlice(k.selected(), func(held orchestrator.Copy) v4KeystoreReference { return toV4KeystoreReference(held.Store) }),
		Instances: mapSlice(k.selected(), func(held orchestrator.Copy) v4Instance {
			return v4Instance{kms.FormatID(held.Keystore), held.Name, "secret_key", v4Target{Type: held.Store.Connection.Type, Group: held.Group}}
		}),
		Unaligned: k.Unaligned, Statuses: toV4Statuses(k.Key).Statuses, ManagingSystems: []string{managingSystem},
	}
	if k.IsRotating() {
		out.PendingVersion = len(k.Versions)
	}
	return out
}

type v4Statuses struct {
	Statuses []v4StatusInKeystore `json:"status_in_keystores"`
	v4Edition
}

type v4StatusInKeystore struct {
	Keystore   v4KeystoreReference `json:"keystore"`
	Status     keystore.Status     `json:"status" enum:"active,not_active,not_present,wrong_key,error"`
	Flag       string              `json:"keystore_sync_flag" enum:"ok,out_of_sync,error"`
	FlagDetail string              `json:"keystore_sync_flag_detail"`
	Detail     string              `json:"detail,omitempty"`
	Error      v4Error             `json:"error,omitzero"`
	Pending    bool                `json:"pending"`
	Version    uint32              `json:"version,omitempty"`
	CheckedAt  v4Time              `json:"checked_at,omitempty"`
	ID         string              `json:"key_id_in_keystore,omitempty"`
	Label      string              `json:"label_in_keystore"`
}

// Values of keystore_sync_flag.
const (
	flagOK        = "ok"
	flagOutOfSync = "out_of_sync"
	flagError     = "error"
)

func syncFlag(held orchestrator.Copy) string {
	switch {
	case held.Failures > 0:
		return flagError
	case held.InSync:
		return flagOK
	}
	return flagOutOfSync
}

// flagDetails has the values of keystore_sync_flag_detail, by the state of the key and the flag.
var flagDetails = map[orchestrator.State]map[string]string{
	orchestrator.PreActivation: {flagOK: "pre_active_key_is_not_present_in_keystore", flagOutOfSync: "pre_active_key_is_present_in_keystore"},
	orchestrator.Active:        {flagOK: "active_key_is_active_in_keystore", flagOutOfSync: "active_key_is_not_active_in_keystore"},
	orchestrator.Deactivated:   {flagOK: "deactivated_key_is_deactivated_in_keystore", flagOutOfSync: "deactivated_key_is_not_deactivated_in_keystore"},
	orchestrator.Destroyed:     {flagOK: "destroyed_key_is_not_present_in_keystore", flagOutOfSync: "destroyed_key_is_present_in_keystore"},
}

func toV4Statuses(k *orchestrator.Key) *v4Statuses {
	return &v4Statuses{mapSlice(k.Copies, func(held orchestrator.Copy) v4StatusInKeystore {
		out := v4StatusInKeystore{
			Keystore: toV4KeystoreReference(held.Store), Status: held.Status, Flag: syncFlag(held), FlagDetail: flagDetails[k.State][syncFlag(held)],
			Detail: held.Detail, Pending: held.Pending, Version: held.Version, CheckedAt: toV4Time(k.LastCheck(&held)), ID: held.ID, Label: held.Name,
		}
		switch isRemoved := held.Removed && k.State != orchestrator.Destroyed; {
		case out.Flag == flagError:
			e, _ := call.Explain(orchestrator.ErrConnection)
			out.Status, out.FlagDetail = flagError, "connection_error"
			out.Error = v4Error{StatusCode: e.Status, Errors: []v4ErrorModel{{Code: string(e.Code), Message: held.Detail}}}
		case isRemoved && held.Status == keystore.StatusActive:
			out.FlagDetail = "target_keystore_removed_by_user_contains_an_active_key"
		case isRemoved:
			out.FlagDetail = "target_keystore_removed_by_user"
		}
		return out
	}), v4Edition{k.ETag()}}
}

type v4ManagedKeyList struct {
	v4Page
	Keys []*v4ManagedKey `json:"managed_keys"`
}

func toV4KeyList(page v4Page, rows []managedVersion) *v4ManagedKeyList {
	return &v4ManagedKeyList{page, mapSlice(rows, toV4Version)}
}

var keyColumns = entryColumns(func(k managedVersion) *orchestrator.Entry { return &k.Entry },
	textColumn("label", equals, func(k managedVersion) string { return k.Name }).sortedBy(recordlist.Name).foundBy(withName),
	textColumn("id_prefix", beginsWith, func(k managedVersion) string { return kms.FormatID(k.ID) }).foundBy(withIDPrefix),
	textColumn("state", isAnyOf, func(k managedVersion) string { return string(k.state()) }, filterKeyStates...).foundBy(withStates),
	constantColumn[managedVersion]("algorithm", orchestrator.Algorithm, filterAlgorithms...),
	numberColumn("size", isAtNumber, func(k managedVersion) int { return k.Bits }),
	numberColumn("version", sortOnly, func(k managedVersion) int { return int(k.number) }),
	timeColumn("activation_date", func(k managedVersion) fsm.Time { return k.Activation }),
	timeColumn("expiration_date", func(k managedVersion) fsm.Time { return k.Expiration }).sortedBy(recordlist.Expiration),
	timeColumn("deactivation_date", func(k managedVersion) fsm.Time { return k.Expiration }).sortedBy(recordlist.Expiration), // the published service has two names for it
	timeColumn("rotated_at", managedVersion.rotatedAt),
	textsColumn("referenced_keystores[].type", isAnyOf, managedVersion.keystoreTypes, filterKeystoreTypes...),
	textsColumn("instances[].keystore.type", isAnyOf, managedVersion.keystoreTypes, filterKeystoreTypes...),
	textsColumn("referenced_keystores[].name", isAnyOf, func(k managedVersion) []string {
		return mapSlice(k.selected(), func(held orchestrator.Copy) string { return held.Store.Name })
	}),
	textColumn("template.name", beginsWith, func(k managedVersion) string { return k.TemplateName }),
	textColumn("template.id", isAnyOf, func(k managedVersion) string { return kms.FormatID(k.Template) }).foundBy(withTemplates),
	textsColumn("template.type[]", isAnyOf, func(k managedVersion) []string { return k.TemplateTypes }, filterTemplateTypes...),
	constantColumn[managedVersion]("managing_systems", managingSystem, filterSystems...),
	textColumn("keystore_sync_flag", equals, func(k managedVersion) string {
		if slices.ContainsFunc(k.Copies, func(held orchestrator.Copy) bool { return syncFlag(held) != flagOK }) {
			return flagOutOfSync
		}
		return flagOK
	}, flagOK, flagOutOfSync).foundBy(withSyncFlag),
	textColumn("pending", equals, func(k managedVersion) string {
		return strconv.FormatBool(slices.ContainsFunc(k.Copies, func(held orchestrator.Copy) bool { return held.Pending }))
	}, "true", "false").foundBy(withPending),
)

// keyPage is orchestrator.Service.KeyPage for the versions that are in use.
func (s *server) keyPage(ctx context.Context, caller kms.Caller, q listing.Query[managedVersion], vaults ...string) (listing.Page[managedVersion], error) {
	type key = *orchestrator.Key
	forKeys := listing.Query[key]{Order: q.Order, SortsTies: q.SortsTies, Limit: q.Limit, Offset: q.Offset, Cursor: q.Cursor, Scope: q.Scope}
	forKeys.Filters = mapSlice(q.Filters, func(f listing.Filter[managedVersion]) listing.Filter[key] {
		return listing.Filter[key]{Matches: func(k key) bool { return f.Matches(versionInUse(k)) }, Subset: f.Subset}
	})
	if q.Compare != nil {
		forKeys.Compare = func(a, b key) int { return q.Compare(versionInUse(a), versionInUse(b)) }
	}
	page, err := s.orchestrator.KeyPage(ctx, caller, forKeys, vaults...)
	return listing.Convert(page, versionInUse), err
}

// listKeyVersions returns the newest version first. Each has the time of its own creation.
func (s *server) listKeyVersions(ctx context.Context, r route.Request) (versions []managedVersion, err error) {
	key, err := s.orchestrator.Key(ctx, r.Caller, r.PathValue("id"))
	if err != nil {
		return nil, err
	}
	for i, version := range slices.Backward(key.Versions) {
		own := *key
		own.Created.At = version.Created
		versions = append(versions, managedVersion{&own, uint32(i + 1)})
	}
	return versions, nil
}

// v4KeyFields are the fields that a new key and a change of a key have in common.
type v4KeyFields struct {
	Label       *string              `json:"label,omitempty"`
	Description *string              `json:"description,omitempty"`
	Rotation    *orchestrator.Period `json:"rotation_period,omitempty"`
}

type v4NewKey struct {
	Vault     v4VaultID `json:"vault"`
	Template  string    `json:"template_name"`
	LabelTags []v4Tag   `json:"label_tags,omitempty"`
	v4KeyFields
}

func (b v4NewKey) fill(r *orchestrator.Request) error {
	tags := mapSlice(b.LabelTags, func(tag v4Tag) orchestrator.Tag { return orchestrator.Tag(tag) })
	r.Name, r.Description, r.Key = b.Label, b.Description, orchestrator.KeyFields{Template: b.Template, Tags: tags, Rotation: b.Rotation}
	return b.Vault.fill(r)
}

type v4KeyChange struct {
	v4KeyFields
	Activation *v4Day `json:"activation_date,omitempty"`
	Expiration *v4Day `json:"expiration_date,omitempty"`
}

func (b v4KeyChange) fill(r *orchestrator.Request) error {
	activation, firstErr := b.Activation.parse("activation_date")
	expiration, secondErr := b.Expiration.parse("expiration_date")
	r.Name, r.Description, r.Key = b.Label, b.Description, orchestrator.KeyFields{Activation: activation, Expiration: expiration, Rotation: b.Rotation}
	return cmp.Or(firstErr, secondErr)
}

// parse returns the beginning of the day, or nil if d is nil. field is for the error.
func (d *v4Day) parse(field string) (*fsm.Time, error) {
	if d == nil {
		return nil, nil
	}
	day, err := time.Parse(time.DateOnly, string(*d))
	if err != nil || day.Year() < 1970 || day.Year() > 2199 { // fsm.Time would overflow
		return nil, kms.ErrInvalidField.WithDetail("%s: %.40q is not a day such as 2030-12-31, from 1970 to 2199", field, *d)
	}
	return new(fsm.TimeOf(day)), nil
}
