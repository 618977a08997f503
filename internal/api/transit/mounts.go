package transit

import (
	"cmp"
	"context"
	"encoding/json"
	"time"

	"tumbler/fsm"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

// usualLease is what Vault says about a mount that has no lifetime of its own, in seconds.
const usualLease = 32 * 24 * 60 * 60

func mountFields(m kms.Mount) fields {
	id := kms.FormatID(m.ID)
	return fields{
		"type": "transit", "description": m.Description, "uuid": id, "accessor": "transit_" + id[len(id)-8:],
		"config": fields{"default_lease_ttl": m.DefaultLease, "max_lease_ttl": m.MaxLease, "force_no_cache": false},
		"local":  false, "seal_wrap": false, "external_entropy_access": false, "options": fields{}, "deprecation_status": "supported",
		"plugin_version": "", "running_plugin_version": "v" + vaultVersion, "running_sha256": "",
	}
}

func (s *server) listMounts(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	mounts, err := s.kms.Mounts(ctx, r.Caller)
	byPath := fields{}
	for _, m := range mounts {
		byPath[m.Path+"/"] = mountFields(m)
	}
	return answerTwice(r, byPath), err
}

// findMount returns a mount that the caller may list.
func (s *server) findMount(ctx context.Context, r route.Request, path string) (kms.Mount, error) {
	m, found, err := s.kms.FindMount(ctx, r.Caller, path)
	if !found { // Terraform looks for Vault's words
		return kms.Mount{}, cmp.Or[error](err, kms.ErrInvalidField.WithDetail("No secret engine mount at %.200s/", path))
	}
	return m, nil
}

func (s *server) readMount(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	m, err := s.findMount(ctx, r, r.PathValue("mount"))
	return answerTwice(r, mountFields(m)), err
}

func (s *server) readTuning(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	m, err := s.findMount(ctx, r, r.PathValue("mount"))
	return answerTwice(r, fields{
		"description": m.Description, "force_no_cache": false,
		"default_lease_ttl": cmp.Or(m.DefaultLease, usualLease), "max_lease_ttl": cmp.Or(m.MaxLease, usualLease),
	}), err
}

// leases are the only settings of Vault's mounts that a node stores: clients compare them with what
// they have set. The others change nothing that a transit engine does.
type leases struct {
	DefaultLease json.RawMessage `json:"default_lease_ttl"`
	MaxLease     json.RawMessage `json:"max_lease_ttl"`
}

func (in leases) changes(description *string) (kms.MountChanges, error) {
	seconds := func(name string, raw json.RawMessage) (*uint32, error) {
		switch textOf(raw) {
		case "":
			return nil, nil //nolint:nilnil // nil changes nothing
		case "system":
			return new(uint32), nil
		}
		d, err := parseDuration(name, raw)
		return new(uint32(orZero(d) / time.Second)), err
	}
	usual, badUsual := seconds("default_lease_ttl", in.DefaultLease)
	longest, badLongest := seconds("max_lease_ttl", in.MaxLease)
	return kms.MountChanges{Description: description, DefaultLease: usual, MaxLease: longest}, cmp.Or(badUsual, badLongest)
}

type enableMountRequest struct {
	Type        string  `json:"type"`
	Description *string `json:"description"`
	Config      leases  `json:"config"`
}

func (s *server) enableMount(ctx context.Context, r route.Request, in enableMountRequest) (route.Response, error) {
	settings, err := in.Config.changes(in.Description)
	if in.Type != "transit" {
		err = kms.ErrInvalidField.WithDetail("type: Tumbler has only the secrets engine transit, not %.40q", in.Type)
	}
	if err := cmp.Or(err, checkMountPath(r.PathValue("mount"))); err != nil {
		return route.Response{}, err
	}
	return noContent(s.kms.EnableMount(ctx, r.Caller, r.PathValue("mount"), settings))
}

type tuneMountRequest struct {
	leases
	Description *string `json:"description"`
}

func (s *server) tuneMount(ctx context.Context, r route.Request, in tuneMountRequest) (route.Response, error) {
	changes, err := in.changes(in.Description)
	if err != nil {
		return route.Response{}, err
	}
	return noContent(s.kms.TuneMount(ctx, r.Caller, r.PathValue("mount"), changes))
}

func (s *server) disableMount(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	return noContent(s.kms.DisableMount(ctx, r.Caller, r.PathValue("mount")))
}

func (s *server) readMountConfig(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	m, err := s.findMount(ctx, r, cmp.Or(r.Caller.Mount, fsm.DefaultMount))
	return answer(r, fields{"disable_upsert": m.DisableUpsert}), err
}

type configureMountRequest struct {
	DisableUpsert bool `json:"disable_upsert"`
}

func (s *server) configureMount(ctx context.Context, r route.Request, in configureMountRequest) (route.Response, error) {
	err := s.kms.TuneMount(ctx, r.Caller, cmp.Or(r.Caller.Mount, fsm.DefaultMount), kms.MountChanges{DisableUpsert: &in.DisableUpsert})
	return answer(r, fields{"disable_upsert": in.DisableUpsert}), err
}
