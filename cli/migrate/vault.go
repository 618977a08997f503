package migrate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/bulk"
	"tumbler/internal/format/transitkey"
)

const maxVersions = 2000 // of a key in Tumbler

// fields is an object in JSON.
type fields = map[string]any

// movedKey is a key that is here now, or that would be after a real run.
type movedKey struct {
	Name    string `json:"name"`
	Type    string `json:"type"`
	Version uint32 `json:"latest_version"`
	// WasHere means that an earlier run has copied the key.
	WasHere bool `json:"was_here"`
	// ChangesVault means that the command makes the key exportable in Vault.
	ChangesVault bool `json:"changes_vault"`
	// RotatesItself means that the key has an auto_rotate_period.
	RotatesItself bool `json:"rotates_itself"`
	// LosesCertificate means that a version has a certificate chain in Vault, which is not copied.
	LosesCertificate bool `json:"loses_certificate"`
}

// vaultResult is the result of `tumbler migrate vault`.
type vaultResult struct {
	bulk.Result
	From   string     `json:"from"` // URL of the mount in Vault
	DryRun bool       `json:"dry_run"`
	Keys   []movedKey `json:"keys"`
	// MadeExportable has the names of the keys that were changed in Vault, also of those that then
	// stayed behind.
	MadeExportable []string `json:"made_exportable"`
}

// A vaultMove is one run of `tumbler migrate vault`.
type vaultMove struct {
	from           *vault
	to             *client.KMS
	mount, keyRing string // here
	mayChangeVault bool
	isExportable   bool
	hasMount       bool

	mu     sync.Mutex // guards result.Keys and result.MadeExportable
	result vaultResult
}

func migrateVault(ctx context.Context, i *command.Invocation) (err error) {
	source := strings.Trim(cmp.Or(i.String("mount", ""), "transit"), "/")
	m := &vaultMove{
		mount: escapePath(strings.Trim(cmp.Or(i.String("to-mount", ""), source), "/")), keyRing: i.String("key-ring", ""),
		mayChangeVault: i.Bool("make-exportable"), isExportable: i.Bool("exportable"),
		result: vaultResult{DryRun: i.Bool("dry-run"), Keys: []movedKey{}, MadeExportable: []string{}},
	}
	if m.from, err = newVault(i, source); err != nil {
		return err
	}
	own, err := i.KMSConfig()
	if err != nil {
		return err
	}
	m.from.ownInstance, m.result.From = own.Instance, m.from.address+"/v1/"+m.from.mount
	if m.to, err = i.KMSClient(ctx); err != nil {
		return err
	}
	names, err := m.prepare(ctx, i)
	if err != nil {
		return err
	}
	jobs := make([]bulk.Job, len(names))
	for n, name := range names {
		jobs[n] = bulk.Job{Name: name, Do: func(ctx context.Context) error { return m.moveKey(ctx, name) }}
	}
	if err := m.result.Run(ctx, i, keysAtOnce, jobs); err != nil {
		return fmt.Errorf("%w. This run has made %s exportable in Vault. To continue, run it again", err, command.Plural(len(m.result.MadeExportable), "key"))
	}
	return m.result.print(i)
}

// call sends a request for a path in the mount here.
func (m *vaultMove) call(ctx context.Context, method, path string, body, data any) error {
	return m.to.Transit(ctx, client.TransitCall{Method: method, Path: m.mount + "/" + path, KeyRing: m.keyRing, Body: body}, data)
}

// prepare returns the names of the keys to copy. It finds what would stop all of them, before a key
// is changed in Vault.
func (m *vaultMove) prepare(ctx context.Context, i *command.Invocation) (names []string, err error) {
	defer i.Busy("Asking both sides")()
	if names = slices.Compact(slices.Sorted(slices.Values(i.CommaSeparated("only", "")))); len(names) == 0 {
		if names, err = m.from.names(ctx); err != nil {
			return nil, fmt.Errorf("listing the keys: %w", err)
		}
		if len(names) == 0 {
			return nil, fmt.Errorf("%s has no keys: check --mount and --from-namespace", m.result.From)
		}
	}
	if m.isExportable {
		p, err := m.to.TransitPolicies(ctx)
		if err == nil && !*p.Export {
			err = errors.New("the instance allows no exportable keys: run `tumbler kms transit set --export on`")
		}
		if err != nil {
			return nil, fmt.Errorf("--exportable: %w", err)
		}
	}
	err = m.call(ctx, http.MethodGet, "config/keys", nil, nil)
	if m.hasMount = err == nil; client.HasReason(err, "ENDPOINT_NOT_FOUND") {
		err = nil
	}
	if err != nil || m.result.DryRun {
		return names, err
	}
	if !m.hasMount {
		enable := client.TransitCall{Method: http.MethodPost, Path: "sys/mounts/" + m.mount, KeyRing: m.keyRing, Body: fields{"type": "transit"}}
		if err := m.to.Transit(ctx, enable, nil); err != nil {
			return nil, fmt.Errorf("making the mount %s/: %w", m.mount, err)
		}
		m.hasMount = true
	}
	_, err = m.wrappingKey(ctx) // the first call makes it, and shows a missing role before Vault is changed
	return names, err
}

// wrappingKey returns the key for the next import. A rotation of the master key replaces it.
func (m *vaultMove) wrappingKey(ctx context.Context) ([]byte, error) {
	var wrapping struct {
		PublicKey string `json:"public_key"`
	}
	if err := m.call(ctx, http.MethodGet, "wrapping_key", nil, &wrapping); err != nil {
		return nil, fmt.Errorf("getting the wrapping key: %w", err)
	}
	return transitkey.ParsePublic(wrapping.PublicKey)
}

// moveKey copies a key unless it is here, and proves it.
func (m *vaultMove) moveKey(ctx context.Context, name string) (err error) {
	defer func() {
		if r, ok := errors.AsType[*refusal](err); ok && r.isAboutTheCall() {
			err = bulk.Reason{Code: fmt.Sprint("vault-", r.status), Advice: r.Error()}
		}
	}()
	path := url.PathEscape(name)
	var theirs, ours description
	if err := m.from.call(ctx, http.MethodGet, "keys/"+path, nil, &theirs); err != nil {
		return err
	}
	if err := theirs.obstacle(name); err != nil {
		return err
	}
	k := movedKey{Name: name, Type: theirs.Type, Version: theirs.Latest, RotatesItself: theirs.AutoRotate != 0, LosesCertificate: theirs.hasCertificate()}
	if m.hasMount {
		err := m.call(ctx, http.MethodGet, "keys/"+path, nil, &ours)
		if k.WasHere = err == nil; err != nil && !client.HasReason(err, "KEY_NOT_FOUND_ERR") {
			return err
		}
	}
	switch k.ChangesVault = !k.WasHere && (!theirs.Exportable || !theirs.AllowBackup); {
	case k.ChangesVault && !m.mayChangeVault:
		return bulk.Reason{Code: "not-exportable", Advice: "Vault does not give these keys out. " +
			"--make-exportable changes that, and cannot be undone in Vault."}
	case k.WasHere:
		err = m.prove(ctx, path, theirs, ours)
	case !m.result.DryRun:
		err = m.copyKey(ctx, path, k, theirs)
	}
	if err == nil {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.result.Keys = append(m.result.Keys, k)
	}
	return err
}

// makeExportable changes a key in Vault, unless the token could not read its backup afterwards.
func (m *vaultMove) makeExportable(ctx context.Context, path, name string) error {
	err := m.from.call(ctx, http.MethodGet, "backup/"+path, nil, nil)
	if r, ok := errors.AsType[*refusal](err); err != nil && (!ok || r.status == http.StatusForbidden) {
		return err
	}
	if err := m.from.call(ctx, http.MethodPost, "keys/"+path+"/config", fields{"exportable": true, "allow_plaintext_backup": true}, nil); err != nil {
		return err
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.result.MadeExportable = append(m.result.MadeExportable, name)
	return nil
}

func (m *vaultMove) copyKey(ctx context.Context, path string, k movedKey, theirs description) error {
	if k.ChangesVault {
		if err := m.makeExportable(ctx, path, k.Name); err != nil {
			return err
		}
	}
	var given struct{ Backup []byte }
	defer func() { clear(given.Backup) }()
	if err := m.from.call(ctx, http.MethodGet, "backup/"+path, nil, &given); err != nil {
		return err
	}
	wrappingKey, err := m.wrappingKey(ctx)
	if err != nil {
		return err
	}
	encrypted, err := m.encrypt(wrappingKey, given.Backup)
	if err != nil {
		return bulk.Reason{Code: "bad-backup", Advice: "Tumbler cannot use what Vault has given out: " + err.Error()}
	}
	// If a run that was stopped has created the key a moment ago, the proof decides.
	refused := m.call(ctx, http.MethodPost, "restore/"+path, fields{"encrypted_backup": encrypted}, nil)
	switch e, _ := errors.AsType[*client.KMSError](refused); {
	case refused == nil, client.HasReason(refused, "KEY_ALIAS_NOT_UNIQUE_ERR"):
	case e == nil, e.Status == http.StatusRequestEntityTooLarge, client.HasReason(refused, "INVALID_FIELD_ERR"):
		return refused
	default: // a role or a policy: no further key is changed in Vault for nothing
		return fmt.Errorf("restoring %s: %s. Check the role, --key-ring, and the policies of the instance", k.Name, e.Message)
	}
	var ours description
	if err := m.call(ctx, http.MethodGet, "keys/"+path, nil, &ours); err != nil {
		return cmp.Or(refused, err)
	}
	return m.prove(ctx, path, theirs, ours)
}

// encrypt returns a backup with the settings that the key gets here, encrypted for the crypto
// units.
func (m *vaultMove) encrypt(wrappingKey, backup []byte) ([]byte, error) {
	b, err := transitkey.DecodeBackup(backup, maxVersions)
	if err != nil {
		return nil, err
	}
	defer b.Erase()
	b.Exportable, b.AllowBackup = m.isExportable, m.isExportable
	if b.Imported && !b.AllowRotation { // Vault ignores the period of such a key
		b.AutoRotate = 0
	}
	b.AllowRotation, b.BackedUp = b.Imported, nil // so it rotates like any other key
	text, err := b.Encode()
	if err != nil {
		return nil, err
	}
	defer clear(text)
	return transitkey.EncryptBackup(wrappingKey, text)
}

func (r *vaultResult) print(i *command.Invocation) error {
	slices.SortFunc(r.Keys, func(a, b movedKey) int { return strings.Compare(a.Name, b.Name) })
	slices.Sort(r.MadeExportable)
	var changed, rotating, withCertificate int
	table := command.NewTable("KEY", "TYPE", "LATEST VERSION", "WOULD BE")
	for _, k := range r.Keys {
		plan := "copied"
		switch {
		case k.WasHere:
			r.Unchanged, plan = r.Unchanged+1, "left as it is here"
		case k.ChangesVault:
			changed, plan = changed+1, "made exportable in Vault, and copied"
		}
		if table.AddRow(k.Name, k.Type, k.Version, plan); k.RotatesItself {
			rotating++
		}
		if k.LosesCertificate {
			withCertificate++
		}
	}
	r.Changed, r.Failed = len(r.Keys)-r.Unchanged, len(r.Left) // a key that stays behind must not go unnoticed
	lines := []string{fmt.Sprintf("%s copied and proved, %s here already and proved again.", command.Plural(r.Changed, "key"), command.Plural(r.Unchanged, "key"))}
	if n := len(r.MadeExportable); n > 0 {
		lines = append(lines, fmt.Sprintf("%s made exportable in Vault.", command.Plural(n, "key")))
	}
	if r.DryRun {
		lines = []string{fmt.Sprintf("Nothing was changed. %s would be copied, and %d of them made exportable in Vault.", command.Plural(r.Changed, "key"), changed)}
		if len(r.Keys) > 0 && !i.JSON {
			table.Print(i.Streams.Out)
		}
	}
	if rotating > 0 {
		lines = append(lines, fmt.Sprintf("%s with auto_rotate_period: each side makes its own next version, so move the programs before then.", command.Plural(rotating, "key")))
	}
	if withCertificate > 0 {
		lines = append(lines, fmt.Sprintf("%s with a certificate chain, which is not copied: save it from Vault.", command.Plural(withCertificate, "key")))
	}
	return r.Print(i, r, append([]string{"From " + r.From}, lines...)...)
}
