package managedkeys

import (
	"context"

	"tumbler/fsm"
	"tumbler/internal/format/recordlist"
	"tumbler/internal/service/route"
	"tumbler/kms"
	"tumbler/orchestrator"
)

// v4Time is a time as in RFC 3339, with milliseconds. v4Day is a day in UTC, such as 2030-12-31.
type (
	v4Time string
	v4Day  string
)

// toV4Time returns "" for 0.
func toV4Time(t fsm.Time) v4Time {
	if t == 0 {
		return ""
	}
	return v4Time(t.Time().UTC().Format("2006-01-02T15:04:05.000Z"))
}

// v4Entry has what vaults, keystores, templates and keys have in common.
type v4Entry struct {
	ID          string `json:"id"`
	Href        string `json:"href"`
	Description string `json:"description"`
	CreatedAt   v4Time `json:"created_at"`
	CreatedBy   string `json:"created_by"`
	UpdatedAt   v4Time `json:"updated_at"`
	UpdatedBy   string `json:"updated_by"`
	v4Edition
}

// v4Edition gives an answer the header ETag.
type v4Edition struct{ tag string }

func (e v4Edition) ETag() string { return e.tag }

func toV4Entry(collection string, e *orchestrator.Entry) v4Entry {
	self := toV4Reference(collection, e.ID, e.Name)
	return v4Entry{self.ID, self.Href, e.Description, toV4Time(e.Created.At), e.Created.By, toV4Time(e.Updated.At), e.Updated.By, v4Edition{e.ETag()}}
}

// v4Reference leads to another record.
type v4Reference struct {
	ID   string `json:"id"`
	Name string `json:"name"`
	Href string `json:"href"`
}

func toV4Reference(collection string, id fsm.ID, name string) v4Reference {
	return v4Reference{kms.FormatID(id), name, prefix + collection + "/" + kms.FormatID(id)}
}

func vaultOf(e *orchestrator.Entry) v4Reference { return toV4Reference("vaults", e.Vault, e.VaultName) }

// v4VaultID names the vault of something new.
type v4VaultID struct {
	ID string `json:"id"`
}

func (v v4VaultID) fill(r *orchestrator.Request) error {
	if r.ID = v.ID; v.ID == "" {
		return kms.ErrInvalidField.WithDetail("vault.id is missing: give the id of a vault")
	}
	return nil
}

type v4Vault struct {
	v4Entry
	Name             string `json:"name"`
	RecoveryKeyLabel string `json:"recovery_key_label,omitempty"`
	DualControl      bool   `json:"dual_control"`
	Syncing          bool   `json:"syncing"`
	SyncedKeys       int    `json:"synced_keys_count,omitempty"`
	Keys             int    `json:"keys_count"`
	Templates        int    `json:"key_templates_count"`
	Keystores        int    `json:"keystores_count"`
	Approvals        int    `json:"approvals_count"`
}

func toV4Vault(v *orchestrator.Vault) *v4Vault {
	return &v4Vault{
		toV4Entry("vaults", &v.Entry), v.Name, v.RecoveryKeyLabel, v.DualControl, v.SyncAsked != 0, v.SyncProgress.Keys, v.Keys, v.Templates, v.Keystores, v.Approvals,
	}
}

type v4VaultList struct {
	v4Page
	Vaults []*v4Vault `json:"vaults"`
}

func toV4VaultList(page v4Page, rows []*orchestrator.Vault) *v4VaultList {
	return &v4VaultList{page, mapSlice(rows, toV4Vault)}
}

var vaultColumns = entryColumns(func(v *orchestrator.Vault) *orchestrator.Entry { return &v.Entry },
	textColumn("name", beginsWith, func(v *orchestrator.Vault) string { return v.Name }),
)

func (s *server) listVaults(ctx context.Context, r route.Request) ([]*orchestrator.Vault, error) {
	return s.orchestrator.Vaults(ctx, r.Caller)
}

type v4VaultChange struct {
	Name             *string `json:"name,omitempty"`
	Description      *string `json:"description,omitempty"`
	RecoveryKeyLabel *string `json:"recovery_key_label,omitempty"`
	DualControl      *bool   `json:"dual_control,omitempty"`
}

func (b v4VaultChange) fill(r *orchestrator.Request) error {
	r.Name, r.Description, r.Vault = b.Name, b.Description, orchestrator.VaultFields{RecoveryKeyLabel: b.RecoveryKeyLabel, DualControl: b.DualControl}
	return nil
}

type v4NewVault struct {
	v4VaultChange `required:"name"`
}

type v4Approval struct {
	ID          string      `json:"id"`
	Href        string      `json:"href"`
	Vault       v4Reference `json:"vault"`
	Action      kms.Action  `json:"action"`
	Summary     string      `json:"summary"`
	RequestedBy v4User      `json:"requested_by"`
	CreatedAt   v4Time      `json:"created_at"`
	ExpiresAt   v4Time      `json:"expires_at"`
	Mine        bool        `json:"mine"`
}

type v4User struct {
	ID   string `json:"id"` // of the API key
	Name string `json:"name"`
}

func toV4Approval(a *orchestrator.Approval) *v4Approval {
	self, by := toV4Reference("approvals", a.ID, ""), v4User{kms.FormatID(a.By.APIKey), a.By.Name}
	return &v4Approval{self.ID, self.Href, vaultOf(&a.Entry), a.Request.Action, a.Summary, by, toV4Time(a.Created.At), toV4Time(a.Expires), a.IsByCaller}
}

type v4ApprovalList struct {
	v4Page
	Approvals []*v4Approval `json:"approvals"`
}

func toV4ApprovalList(page v4Page, rows []*orchestrator.Approval) *v4ApprovalList {
	return &v4ApprovalList{page, mapSlice(rows, toV4Approval)}
}

var approvalColumns = []column[*orchestrator.Approval]{
	textColumn("action", isAnyOf, func(a *orchestrator.Approval) string { return string(a.Request.Action) }),
	timeColumn("created_at", func(a *orchestrator.Approval) fsm.Time { return a.Created.At }).sortedBy(recordlist.Created),
}
