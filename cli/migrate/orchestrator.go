package migrate

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/bulk"
	"tumbler/cli/internal/credentials"
)

func orchestratorCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "orchestrator",
		Usage: "Copy the vaults of a service with /api/v4, such as Unified Key Orchestrator",
		Description: "This copies vaults, keystores and templates. Keys of internal keystores become ordinary root keys, as with `tumbler migrate kms`: " +
			"they keep their ids, get new material, and open old ciphertexts through the bridge. They are no managed keys here. " +
			"Keys in AWS and other keystores stay there, and are listed with all else that cannot be copied. " +
			"It changes no old key, so you can stop it and run it again.\n\n" +
			"You need the role Manager for both instances. The API key of the old one is in " + envFromAPIKey + ", or in --from-api-key-file. " +
			"An external keystore waits for a run that has its credentials, in a file as for `tumbler keystore create`.\n\n" +
			"Examples:\n   tumbler migrate orchestrator --from-orchestrator https://uko.example.com --dry-run\n" +
			"   tumbler migrate orchestrator --credentials shop/frankfurt=accessKeys.csv",
		Flags: oldServiceFlags(append(orchestratorPlanFlags(),
			command.ListFlag("credentials", "`KEYSTORE=FILE` with the credentials of a keystore, which is VAULT/NAME or its old id"),
			command.ListFlag("trust-vault", "`ID` of a vault here that may get keystores and templates although it was edited"),
			command.BoolFlag("share-key-rings", "also use key rings that have other keys or roles here"),
			command.BoolFlag("no-bridge", "do not switch the bridge on"),
			command.BoolFlag("dry-run", "list what would be copied and what cannot be, and change nothing"),
		)...),
		Action: command.Action(s, migrateOrchestrator),
	}
}

// An orchestratorMove is one run of `tumbler migrate orchestrator`. It copies one record at a time.
type orchestratorMove struct {
	*orchestratorFates
	kms *kmsMove
	to  *client.KMS

	hasRoles map[string]bool // by key ring; nil until hasOwnRoles has read the API keys
	hasRing  map[string]bool // nil until ensureKeyRing has read the key rings
	here     map[shelf][]client.Entry
	isLocked map[string]bool   // by the id here, see blueprint.isLocked
	vaultIDs map[string]string // of the copies, by the old ids
	// doubts has the vaults here that were edited. Only an administrator of all vaults can create
	// one, but that of a single vault can give it the name and the mark of a copy later.
	doubts map[string]error
	// isForeign has the key rings that are here, but belong to no copied keystore. It is true for
	// those that have keys, of which none is from the old instance.
	isForeign map[string]bool
	result    orchestratorResult
}

// A shelf has the records of one kind in one vault. Their names differ.
type shelf struct{ kind, vault string }

func migrateOrchestrator(ctx context.Context, i *command.Invocation) (err error) {
	kms := &kmsMove{}
	if kms.from, err = newOldService(i); err != nil {
		return err
	}
	old, err := newOldOrchestrator(i, kms.from)
	if err != nil {
		return err
	}
	if err := kms.connect(ctx, i); err != nil {
		return err
	}
	if _, err := kms.to.InstancePolicies(ctx); err != nil { // it needs the same role as the copies
		return err
	}
	if err := old.read(ctx, i); err != nil {
		return err
	}
	m := &orchestratorMove{
		orchestratorFates: old.decide(), kms: kms, to: kms.to, doubts: map[string]error{},
		here: map[shelf][]client.Entry{}, isLocked: map[string]bool{}, vaultIDs: map[string]string{}, isForeign: map[string]bool{},
		result: orchestratorResult{
			Result: bulk.Result{Noun: "item"}, From: old.address, DryRun: i.Bool("dry-run"), RootKeys: &kms.result,
			Copies: []copiedRecord{}, ManagedKeys: []asset{}, NotCopied: []asset{},
		},
	}
	if err := m.readCredentials(i); err != nil {
		return err
	}
	if err := m.readCluster(ctx, i); err != nil {
		return err
	}
	// The root keys come first, so that no new managed key can take one of their aliases.
	if err = m.copyRootKeys(ctx, i); err == nil {
		err = m.result.Run(ctx, i, 1, m.jobs())
	}
	if err == nil {
		err = m.switchDualControlOn(ctx)
	}
	if err != nil {
		return fmt.Errorf("%w. To continue, run the command again", err)
	}
	return m.result.print(i, m.assets)
}

// path returns VAULT/NAME, or the name of a vault.
func (a asset) path() string { return strings.TrimPrefix(a.Where+"/"+a.Name, "/") }

func (m *orchestratorMove) readCredentials(i *command.Invocation) error {
	for _, given := range i.StringSlice("credentials") {
		name, path, _ := strings.Cut(given, "=")
		if path == "" {
			return i.UsageErrorf("--credentials must have the form VAULT/KEYSTORE=FILE")
		}
		var found []*client.KeystoreFields
		for n, s := range m.keystores {
			if (s.path() == name || s.ID == name) && lacksCredentials(s.fields) {
				found = append(found, &m.keystores[n].fields)
			}
		}
		if len(found) != 1 {
			return i.UsageErrorf("--credentials: %s names %s without credentials. Name each once, as --dry-run lists it, or by its id",
				name, command.Plural(len(found), "external keystore"))
		}
		if err := credentials.Read(i, "--credentials "+name, path, found[0].Type, found[0]); err != nil {
			return err
		}
	}
	return nil
}

func lacksCredentials(f client.KeystoreFields) bool {
	return f.Variant != client.VariantInternal && cmp.Or(f.APIKey, f.SecretAccessKey, f.PIN) == ""
}

// readCluster reads the records and the key rings that are here.
func (m *orchestratorMove) readCluster(ctx context.Context, i *command.Invocation) error {
	defer i.Busy("Reading the vaults of this cluster")()
	vaults, noVaults := m.to.Vaults().List(ctx, nil)
	stores, noStores := m.to.Keystores().List(ctx, nil)
	templates, noTemplates := m.to.Templates().List(ctx, nil)
	rings, err := m.to.KeyRings(ctx)
	if err = cmp.Or(noVaults, noStores, noTemplates, err); err != nil {
		return err
	}
	add := func(s shelf, e client.Entry, isLocked bool) {
		m.here[s], m.isLocked[e.ID] = append(m.here[s], e), isLocked
	}
	trusted := map[string]client.Entry{}
	for _, v := range vaults {
		add(shelf{"vault", ""}, v.Entry, v.DualControl)
		if v.UpdatedAt.Equal(v.CreatedAt) || slices.Contains(i.CommaSeparated("trust-vault", ""), v.ID) {
			trusted[v.ID] = v.Entry
		} else {
			m.doubts[v.ID] = bulk.Reason{Code: "edited-vault", Advice: fmt.Sprintf("The vault %q was edited here, so another team may have marked it as the copy. "+
				"If its users may have these keystores and templates, give --trust-vault %s.", v.Name, v.ID)}
		}
	}
	for _, t := range templates {
		add(shelf{"template", t.Vault.ID}, t.Entry, t.State == "archived")
	}
	isOurs := map[string]bool{client.DefaultKeyRing: true}
	for _, s := range stores {
		add(shelf{"keystore", s.Vault.ID}, s.Entry, false)
		isOriginal := func(b blueprint[client.KeystoreFields]) bool {
			return isCopyOf(s.Entry, b.ID) && isCopyOf(trusted[s.Vault.ID], b.vault) && s.KeyRing == b.fields.KeyRing
		}
		if s.Variant == client.VariantInternal && slices.ContainsFunc(m.keystores, isOriginal) {
			isOurs[s.KeyRing] = true
		}
	}
	isNeeded := map[string]bool{}
	for _, s := range m.keystores {
		isNeeded[s.fields.KeyRing] = true
	}
	for _, k := range m.rootKeys {
		isNeeded[k.keyRing()] = true
	}
	for _, ring := range rings {
		if isNeeded[ring.ID] && !isOurs[ring.ID] && !i.Bool("share-key-rings") && err == nil {
			m.isForeign[ring.ID], err = m.belongsToOthers(ctx, ring.ID)
		}
	}
	return err
}

func (m *orchestratorMove) belongsToOthers(ctx context.Context, ring string) (bool, error) {
	hasKeys := false
	for page, err := range m.to.Pages(ctx, client.ListOptions{KeyRing: ring, Limit: keysInOwnPage}) {
		if err != nil || slices.ContainsFunc(page.Keys, func(k client.Key) bool { return k.CopiedFrom == m.kms.from.instance }) {
			return false, err
		}
		hasKeys = hasKeys || len(page.Keys) > 0
	}
	if hasKeys {
		return true, nil
	}
	return m.hasOwnRoles(ctx, ring)
}

// hasOwnRoles tells the empty key ring of a team from one that an interrupted run has made.
func (m *orchestratorMove) hasOwnRoles(ctx context.Context, ring string) (bool, error) {
	if m.hasRoles == nil {
		keys, err := m.to.APIKeys(ctx) // a sign-in rule has the roles of one of them
		if err != nil {
			return false, err
		}
		m.hasRoles = map[string]bool{}
		for _, k := range keys.APIKeys {
			for _, g := range k.Grants {
				m.hasRoles[g.KeyRing] = true
			}
		}
	}
	return m.hasRoles[ring], nil
}

func errForeignKeyRing(ring string) bulk.Reason {
	return bulk.Reason{Code: "shared-key-ring", Advice: fmt.Sprintf("The key ring %q has other keys or roles here, and its roles would apply to these too. "+
		"If that is right, give --share-key-rings. Otherwise move those keys and their roles to another key ring.", ring)}
}

func (m *orchestratorMove) copyRootKeys(ctx context.Context, i *command.Invocation) error {
	var left []bulk.LeftKey
	m.kms.only = map[string]bool{}
	for _, id := range slices.Sorted(maps.Keys(m.rootKeys)) {
		if k := m.rootKeys[id]; m.isForeign[k.keyRing()] {
			why := errForeignKeyRing(k.keyRing())
			left = append(left, bulk.LeftKey{ID: id, Name: k.Name, Reason: why.Code, Advice: why.Advice})
		} else {
			m.kms.only[id] = true
		}
	}
	keys, err := m.kms.prepare(ctx, i)
	if err == nil {
		err = m.kms.moveKeys(ctx, i, keys)
	}
	m.kms.result.Left = append(m.kms.result.Left, left...)
	return err
}

func (m *orchestratorMove) jobs() []bulk.Job {
	return slices.Concat(jobsFor(m.vaults, m.copyVault), jobsFor(m.keystores, m.copyKeystore), jobsFor(m.templates, m.copyTemplate))
}

func jobsFor[F any](all []blueprint[F], do func(context.Context, blueprint[F]) error) (jobs []bulk.Job) {
	for _, b := range all {
		jobs = append(jobs, bulk.Job{ID: b.ID, Name: b.Kind + " " + b.path(), Do: func(ctx context.Context) error {
			err := do(ctx, b)
			if id := client.PendingApproval(err); id != "" {
				return bulk.Reason{Code: "approval", Advice: "The vault has dual control. A second user must run `tumbler vault approve " + id + "`."}
			}
			return err
		}})
	}
	return jobs
}

// copyRecord returns the id of a record's copy. If there is none, it returns obstacle unless that
// is nil, or calls create with the copy of the vault.
func (m *orchestratorMove) copyRecord(a asset, oldVault string, obstacle error, create func(client.Reference) (string, error)) (id string, err error) {
	s := shelf{a.Kind, m.vaultIDs[oldVault]}
	marked := slices.DeleteFunc(slices.Clone(m.here[s]), func(e client.Entry) bool { return !isCopyOf(e, a.ID) })
	switch {
	case a.Kind != "vault" && s.vault == "":
		err = bulk.Reason{Code: "vault", Advice: "Their vault was not copied."}
	case len(marked) > 1:
		err = bulk.Reason{Code: "two-copies", Advice: fmt.Sprintf("The descriptions of %q and %q both end with %s. Change the wrong one.",
			marked[0].Name, marked[1].Name, copyMark(a.ID))}
	case len(marked) == 1:
		if id = marked[0].ID; marked[0].Name != a.Name {
			a.addDetail("here it is %s", marked[0].Name)
		}
	case slices.ContainsFunc(m.here[s], func(e client.Entry) bool { return e.Name == a.Name }):
		err = bulk.Reason{Code: "name", Advice: fmt.Sprintf("Another %s has this name here. Rename one of the two. "+
			"Or choose any %[1]s here as the copy: end its description with %s.", a.Kind, copyMark(a.ID))}
	case obstacle != nil:
		err = obstacle
	case !m.result.DryRun:
		id, err = create(client.Reference{ID: s.vault})
	}
	if err != nil {
		return "", err
	}
	if len(marked) == 0 {
		m.here[s] = append(m.here[s], client.Entry{Name: a.Name})
	}
	m.result.Copies = append(m.result.Copies, copiedRecord{a, id, len(marked) == 1})
	return cmp.Or(id, a.ID), nil // in a dry run the old id stands in
}

func (m *orchestratorMove) copyVault(ctx context.Context, b blueprint[client.VaultFields]) (err error) {
	m.vaultIDs[b.ID], err = m.copyRecord(b.asset, "", nil, func(client.Reference) (string, error) {
		made, err := m.to.Vaults().Create(ctx, b.fields, client.ChangeOptions{})
		return made.ID, err
	})
	return err
}

// ensureKeyRing creates a key ring unless the cluster has it. It lists the key rings only once.
func (m *orchestratorMove) ensureKeyRing(ctx context.Context, ring string) error {
	if m.hasRing == nil {
		rings, err := m.to.KeyRings(ctx)
		if err != nil {
			return err
		}
		m.hasRing = map[string]bool{}
		for _, r := range rings {
			m.hasRing[r.ID] = true
		}
	}
	if m.hasRing[ring] {
		return nil
	}
	err := m.to.CreateKeyRing(ctx, ring)
	m.hasRing[ring] = err == nil
	return err
}

func (m *orchestratorMove) copyKeystore(ctx context.Context, b blueprint[client.KeystoreFields]) error {
	var obstacle error
	isInternal, ring := b.fields.Variant == client.VariantInternal, b.fields.KeyRing
	switch isForeign, wasHere := m.isForeign[ring]; {
	case lacksCredentials(b.fields):
		obstacle = bulk.Reason{Code: "credentials", Advice: "Give --credentials VAULT/KEYSTORE=FILE. The nodes use them for: " + b.Detail}
	case isInternal && isForeign:
		obstacle = errForeignKeyRing(ring)
	case isInternal && wasHere:
		b.addDetail("it was here already, with its roles")
	}
	_, err := m.copyRecord(b.asset, b.vault, cmp.Or(m.doubts[m.vaultIDs[b.vault]], obstacle), func(vault client.Reference) (string, error) {
		if isInternal {
			if err := m.ensureKeyRing(ctx, ring); err != nil {
				return "", err
			}
		}
		b.fields.Vault = vault
		made, err := m.to.Keystores().Create(ctx, b.fields, client.ChangeOptions{})
		return made.ID, err
	})
	return err
}

func (m *orchestratorMove) copyTemplate(ctx context.Context, b blueprint[client.TemplateFields]) error {
	id, err := m.copyRecord(b.asset, b.vault, m.doubts[m.vaultIDs[b.vault]], func(vault client.Reference) (string, error) {
		b.fields.Vault = vault
		made, err := m.to.Templates().Create(ctx, b.fields, client.ChangeOptions{})
		return made.ID, err
	})
	if err == nil && b.isLocked && !m.isLocked[id] && !m.result.DryRun {
		_, err = m.to.Templates().Do(ctx, id, client.ActionArchive, client.ChangeOptions{})
	}
	return err
}

// switchDualControlOn comes last, or each keystore and template would need an approval.
func (m *orchestratorMove) switchDualControlOn(ctx context.Context) error {
	for _, b := range m.vaults {
		if id := m.vaultIDs[b.ID]; id != "" && b.isLocked && !m.isLocked[id] && !m.result.DryRun {
			if _, err := m.to.Vaults().Update(ctx, id, client.VaultFields{DualControl: new(true)}, client.ChangeOptions{}); err != nil {
				return fmt.Errorf("switching dual control on for the vault %q: %w", b.Name, err)
			}
		}
	}
	return nil
}
