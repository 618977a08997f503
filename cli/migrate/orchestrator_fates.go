package migrate

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"regexp"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/label"
)

// /api/v4 gives out no material. A managed key with the old label would look like the old key, but
// its destruction would leave the real one usable. So a move creates no managed key. It copies the
// root keys of internal keystores as ordinary ones, which the orchestrator never changes. For the
// same reason no sync reaches an old key in an external keystore: a sync knows only the random ids
// of this cluster's managed keys.

const (
	adviceForRecord      = "`tumbler migrate orchestrator` copies it."
	adviceForCredentials = "`tumbler migrate orchestrator --credentials` connects it, for new keys. The old service does not give out its credentials."
	adviceForRootKey     = "`tumbler migrate orchestrator` copies its root key, with the same id and new material. " +
		"That is no managed key here: rotate, disable and delete it with `tumbler kms key`."
	adviceForLostRootKey = "The old service does not show its root key. Sync the key there, or restore the root key, and repeat the move. " +
		"`tumbler migrate kms` copies every root key that exists."
	adviceForManagedKey = "Its material cannot leave the vault, and ends with the old service. If you need a successor, " +
		"make one with `tumbler key create` and another label, and let programs encrypt with that."
	adviceForAlgorithm    = "Tumbler manages only AES keys. Make such keys in the keystore itself, or use transit or a PKCS #11 token here."
	adviceForKeystoreType = "Tumbler has no Azure, Google or CCA keystores. Manage their keys with the tools of that keystore."
	adviceForExternalKey  = "It stays in its keystore with all versions, and Tumbler never changes it. Keep it while data needs it: " +
		"nobody can import its material again. In the old service, do not deactivate or destroy its managed key, and do not delete its keystore. " +
		"Revoke the old orchestrator's credentials in the keystore before you delete the instance, since IBM's steps for that destroy the key."
	adviceForOtherInstance = "It is in another instance of the hosted service, which ends too. Move that instance with `tumbler migrate kms`."
)

// A blueprint is a vault, keystore or template that can be copied. F has the fields of its request.
type blueprint[F any] struct {
	asset
	vault  string // id of the old vault; "" for a vault
	fields F
	// isLocked is set for a vault with dual control, and for an archived template. That takes a
	// second request.
	isLocked bool
}

// orchestratorFates says what happens to everything in an orchestrator. The plan shows it, and the
// move follows it.
type orchestratorFates struct {
	vaults    []blueprint[client.VaultFields]
	keystores []blueprint[client.KeystoreFields]
	templates []blueprint[client.TemplateFields]
	rootKeys  map[string]oldKey // to copy, by their ids
	assets    []asset           // all, also those of the blueprints
}

func orchestratorPlanFlags() []urfave.Flag {
	return []urfave.Flag{command.StringFlag("from-orchestrator", "`URL` of its orchestrator, if that is another host [$"+envFromOrchestrator+"]")}
}

// planOrchestrator returns the orchestrator's part of `tumbler migrate plan`.
func planOrchestrator(ctx context.Context, i *command.Invocation) ([]asset, []gap, error) {
	const what = "Vaults, keystores, templates and managed keys"
	if i.String("from", envFromAddress) == "" && i.String("from-orchestrator", envFromOrchestrator) == "" {
		return nil, []gap{notRead(what, "The old service is not given: give --from URL and --from-orchestrator URL.")}, nil
	}
	kms, err := newOldService(i)
	if err != nil {
		return nil, nil, err
	}
	o, err := newOldOrchestrator(i, kms)
	if err != nil {
		return nil, nil, err
	}
	switch err := o.read(ctx, i); {
	case ctx.Err() != nil:
		return nil, nil, command.ErrInterrupted
	case errors.Is(err, errNoOrchestrator) && i.String("from-orchestrator", envFromOrchestrator) == "":
		return nil, []gap{notRead(what, err.Error())}, nil
	case err != nil:
		return nil, []gap{failedToRead(what, err.Error())}, nil
	}
	return o.decide().assets, nil, nil
}

func (o *oldOrchestrator) decide() *orchestratorFates {
	f := &orchestratorFates{rootKeys: map[string]oldKey{}}
	stores := map[string]*oldKeystore{}
	for _, s := range o.keystores {
		// A connection to the old instance would put new keys there, and end with it.
		if s.Type == client.KeystoreKMS && (s.Variant == client.VariantInternal || strings.EqualFold(s.Instance, o.kms.instance)) {
			s.KeystoreConnection = client.KeystoreConnection{Type: s.Type, Variant: client.VariantInternal, KeyRing: s.KeyRing}
		}
		stores[s.ID] = &s
	}
	for _, v := range o.vaults {
		a := v.asset("vault").with(movesWhole, adviceForRecord+" It arrives without managed keys.")
		f.assets = append(f.assets, a)
		f.vaults = append(f.vaults, blueprint[client.VaultFields]{a, "", client.VaultFields{Name: a.Name, Description: v.markedDescription()}, v.DualControl})
	}
	for _, k := range o.keys { // before the keystores, which may learn their key rings from them
		f.addKey(k, stores, o.rootKeys)
	}
	for _, s := range o.keystores {
		f.assets = append(f.assets, f.addKeystore(stores[s.ID]))
	}
	for _, t := range o.templates {
		f.assets = append(f.assets, f.addTemplate(t))
	}
	return f
}

// tidy removes the blanks and invisible characters that the old service allows in a name.
func tidy(text string) string { return label.Escape(strings.Join(strings.Fields(text), " ")) }

func (r oldRecord) asset(kind string) asset {
	return asset{Kind: kind, ID: r.ID, Name: tidy(r.Name), Where: tidy(cmp.Or(r.Vault.Name, r.Vault.ID))}
}

func (a asset) with(f fate, advice string) asset {
	a.Fate, a.Advice = f, advice
	return a
}

func (a *asset) addDetail(format string, args ...any) {
	a.Detail = strings.TrimPrefix(a.Detail+"; "+fmt.Sprintf(format, args...), "; ")
}

// copyMark ends the description of a copy. A later run finds the copy by it, since the name alone
// may be that of another team's vault.
func copyMark(oldID string) string { return "(copy of " + oldID + ")" }

func isCopyOf(e client.Entry, oldID string) bool {
	return strings.HasSuffix(e.Description, copyMark(oldID))
}

func (r oldRecord) markedDescription() string {
	const most = 200 // characters
	text, mark := []rune(tidy(r.Description)), " "+copyMark(r.ID)
	return strings.TrimSpace(string(text[:min(len(text), most-len(mark))]) + mark)
}

func isKnownKeystore(kind string) bool {
	return kind == client.KeystoreKMS || kind == client.KeystoreAWS || kind == client.KeystorePKCS11
}

// rootKeyIn returns the root key that key_id_in_keystore names. That is an id, the ids of the key
// and its version with a slash between them, or a CRN.
func rootKeyIn(idInKeystore string, all map[string]oldKey) (oldKey, bool) {
	for word := range strings.FieldsFuncSeq(strings.ToLower(idInKeystore), func(c rune) bool { return c == '/' || c == ':' }) {
		if k, ok := all[word]; ok {
			return k, true
		}
	}
	return oldKey{}, false
}

// addKey adds a managed key, and an asset for each of its copies that does not move.
func (f *orchestratorFates) addKey(k oldManagedKey, stores map[string]*oldKeystore, rootKeys map[string]oldKey) {
	k.Name = k.Label
	a := k.asset("managed key").with(mustReplace, adviceForManagedKey)
	if a.addDetail("%s, %s", k.Algorithm, k.State); k.Algorithm != "aes" {
		a.Advice = adviceForAlgorithm
	}
	isDestroyed := strings.HasPrefix(k.State, "destroyed")
	for _, held := range k.Copies {
		store := cmp.Or(stores[held.Keystore.ID], &oldKeystore{})
		stays := k.asset("external key").with(mustReplace, adviceForExternalKey)
		switch root, isRoot := rootKeyIn(held.ID, rootKeys); {
		case isRoot && store.Variant == client.VariantInternal:
			a, f.rootKeys[root.ID], store.KeyRing = a.with(movesByBridge, adviceForRootKey), root, cmp.Or(store.KeyRing, root.keyRing())
			a.rootKeyIDs = append(a.rootKeyIDs, root.ID)
			if a.addDetail("root key %s", root.ID); k.State != "active" && root.State == client.KeyActive {
				a.addDetail(stillEnabled)
			}
			continue
		case store.Variant == client.VariantInternal && !isDestroyed && k.State != "pre_activation" && !(held.Status == "not_present" && held.InSync()):
			stays.Kind, stays.Fate, stays.Advice = "missing root key", staysBehind, adviceForLostRootKey
		case held.Status == "not_present", store.Variant == client.VariantInternal:
			continue
		case store.Variant == client.VariantHPCS:
			stays.Advice = adviceForOtherInstance
		}
		stays.addDetail("%s in keystore %s: %s", held.Status, tidy(cmp.Or(store.Name, held.Keystore.Name)), cmp.Or(held.ID, "no id"))
		f.assets = append(f.assets, stays)
	}
	if a.Fate == movesByBridge && k.Rotation != "" {
		a.addDetail("%s (%s)", scheduleEnds, k.Rotation)
	}
	if a.Fate == movesByBridge || !isDestroyed {
		f.assets = append(f.assets, a)
	}
}

// These details of a managed key need an action, so the move prints them.
const (
	stillEnabled = "not active, but the root key is enabled: disable it"
	scheduleEnds = "no longer rotated by a schedule: give the root key a rotation policy"
)

func (f *orchestratorFates) addKeystore(s *oldKeystore) asset {
	a := s.asset("keystore").with(movesWhole, adviceForCredentials)
	want := client.KeystoreFields{Name: a.Name, Description: s.markedDescription(), KeystoreConnection: s.KeystoreConnection}
	want.Region = strings.ReplaceAll(s.Region, "_", "-") // the hosted service writes eu_central_1
	for _, group := range s.Groups {
		want.Groups = append(want.Groups, tidy(group))
	}
	a.Detail = tidy(strings.Join([]string{s.Type, want.Region, s.AWSEndpoint, s.Endpoint, s.TokenEndpoint, s.Instance, s.Module, s.Token}, " "))
	switch {
	case !isKnownKeystore(s.Type):
		return a.with(mustReplace, adviceForKeystoreType)
	case s.Variant == client.VariantHPCS:
		return a.with(mustReplace, adviceForOtherInstance)
	case s.Variant == client.VariantInternal:
		want.KeyRing = cmp.Or(s.KeyRing, client.DefaultKeyRing)
		a.Advice, a.Detail = adviceForRecord, "internal, key ring "+want.KeyRing
	case s.Proxy != "":
		a.addDetail("without its TLS proxy")
	}
	f.keystores = append(f.keystores, blueprint[client.KeystoreFields]{a, s.Vault.ID, want, false})
	return a
}

// computedTag matches the tags of a naming scheme that only the hosted service fills in.
var computedTag = regexp.MustCompile(`<(lay|lam|lastActiveYear|lastActiveMonth)(/\w+)?>`)

func (f *orchestratorFates) addTemplate(t oldTemplate) asset {
	a := t.asset("template").with(movesWhole, adviceForRecord)
	if t.Key.Algorithm != "aes" {
		a.Detail = t.Key.Algorithm
		return a.with(mustReplace, adviceForAlgorithm)
	}
	ordinary := func(tag string) string {
		tag = strings.ReplaceAll(tag, "/", "-")
		a.addDetail("new keys need a value for %s", tag)
		return tag
	}
	want := client.TemplateFields{Name: a.Name, Description: t.markedDescription(), Key: t.Key}
	want.NamingScheme = computedTag.ReplaceAllStringFunc(tidy(t.NamingScheme), ordinary)
	for _, target := range t.Keystores {
		if target.Group = tidy(target.Group); isKnownKeystore(target.Type) {
			target.NamingScheme = computedTag.ReplaceAllStringFunc(tidy(target.NamingScheme), ordinary)
			want.Keystores = append(want.Keystores, target)
		} else {
			a.addDetail("loses %s in group %s", target.Type, target.Group)
		}
	}
	if len(want.Keystores) == 0 {
		return a.with(mustReplace, adviceForKeystoreType)
	}
	f.templates = append(f.templates, blueprint[client.TemplateFields]{a, t.Vault.ID, want, t.State == "archived"})
	return a
}
