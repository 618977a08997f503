package migrate

import (
	"cmp"
	"context"
	"net/url"
	"strings"

	"tumbler/api/client"
	"tumbler/cli/command"
)

const (
	allOfKMS = "Root keys, standard keys, registrations and KMIP adapters"

	copiedByKMS = "`tumbler migrate kms` copies them."
	bridgedKeys = "`tumbler migrate kms` makes keys with the same ids and new material. Let each program open its old ciphertexts once, also those in backups."
)

// A kmsPlan collects what /api/v2 lists.
type kmsPlan struct {
	from   *oldService
	busy   func(doing string) (done func())
	assets []asset
	gaps   []gap
}

func planKMS(ctx context.Context, i *command.Invocation) ([]asset, []gap, error) {
	if i.String("from", envFromAddress) == "" {
		return nil, []gap{notRead(allOfKMS, "The address of the old service is not given: set "+envFromAddress+", or give --from URL.")}, nil
	}
	old, err := newOldService(i)
	if err != nil {
		return nil, nil, err
	}
	p := &kmsPlan{from: old, busy: i.Busy}
	p.read(ctx)
	return p.assets, p.gaps, nil
}

// noteGap adds a gap unless err is nil.
func (p *kmsPlan) noteGap(what string, err error) {
	switch {
	case isUnknownCall(err) && what != allOfKMS:
		p.gaps = append(p.gaps, notRead(what, "The old service has no such list. See in its console that it has none of them."))
	case err != nil:
		p.gaps = append(p.gaps, failedToRead(what, err.Error()))
	}
}

func (p *kmsPlan) read(ctx context.Context) {
	defer p.busy("Listing the keys")()
	keys, err := p.from.keys(ctx)
	if p.noteGap(allOfKMS, err); err != nil {
		return
	}
	p.readPolicies(ctx)
	refused, users := p.readKeyRings(ctx, keys), p.readResources(ctx, keys)
	for _, k := range keys {
		a := asset{Kind: k.kind() + " key", ID: k.ID, Name: k.Name, Where: k.keyRing()}
		if a.Fate, a.Advice = k.fate(refused[k.keyRing()]); users[k.ID] != "" {
			if a.Detail = "Used by " + users[k.ID] + "."; a.Advice != bridgedKeys {
				a.Detail += " " + a.Advice
			}
			a.Fate, a.Advice = usedByCloud, "Keep these keys enabled in the old service until their resources have moved. "+
				"If your own programs use them too, those need `tumbler migrate kms` and the bridge."
		}
		if k.State == client.KeyDestroyed && k.RestoreExpirationDate != nil {
			a.Detail = strings.TrimSpace("Can be restored until " + command.FormatTime(*k.RestoreExpirationDate) + ". " + a.Detail)
		}
		p.assets = append(p.assets, a)
	}
	p.readKMIP(ctx)
}

// fate says what `tumbler migrate kms` does with the key. noKeyRing is from refusedKeyRings.
func (k oldKey) fate(noKeyRing error) (_ fate, advice string) {
	switch err := cmp.Or(k.checkMovable(), noKeyRing); {
	case k.State == client.KeyDestroyed:
		return staysBehind, "Deleted keys are not copied. If data still needs one, restore it in the old service now: that works only for 30 days after its deletion."
	case err != nil:
		return staysBehind, err.Error()
	case k.hidesPayload():
		return staysBehind, errNoPayload.Advice
	case k.Extractable:
		return movesWhole, copiedByKMS
	case k.State == client.KeySuspended:
		return movesByBridge, "Disabled keys are copied, but open nothing. Enable them on both sides until their old ciphertexts have passed the bridge."
	}
	return movesByBridge, bridgedKeys
}

func (p *kmsPlan) readPolicies(ctx context.Context) {
	policies, err := p.from.instancePolicies(ctx)
	p.noteGap("Policies, and keys that this API key does not see", err)
	for _, policy := range policies {
		a := asset{Kind: "instance policy", ID: policy.Type, Name: policy.Type, Fate: movesWhole, Advice: copiedByKMS}
		if namesAddresses(policy) {
			a.Fate, a.Advice = mustReplace, "Programs reach Tumbler from other addresses. Allow those with `tumbler kms instance-policy set`."
		}
		if policy.Data.Enabled {
			p.assets = append(p.assets, a)
		}
	}
}

// readKeyRings returns those that a new cluster cannot take.
func (p *kmsPlan) readKeyRings(ctx context.Context, keys []oldKey) map[string]error {
	listed, err := p.from.keyRings(ctx)
	p.noteGap("Empty key rings", err)
	rings := map[string]bool{}
	for _, ring := range listed {
		rings[ring.ID] = true
	}
	for _, k := range keys {
		if k.State != client.KeyDestroyed {
			rings[k.keyRing()] = true
		}
	}
	delete(rings, client.DefaultKeyRing)
	refused := refusedKeyRings(rings, 0)
	rings[client.DefaultKeyRing] = true
	for ring := range rings {
		a := asset{Kind: "key ring", ID: ring, Name: ring, Fate: movesWhole, Advice: copiedByKMS}
		if err := refused[ring]; err != nil {
			a.Fate, a.Advice = staysBehind, err.Error()
		}
		p.assets = append(p.assets, a)
	}
	return refused
}

// readResources returns the cloud services that use each key, by its id.
func (p *kmsPlan) readResources(ctx context.Context, keys []oldKey) map[string]string {
	defer p.busy("Listing the registrations of " + command.Plural(len(keys), "key"))()
	use, users := p.from.cloudUse(ctx, keys, true), map[string]string{}
	if use.NotRead != "" {
		p.gaps = append(p.gaps, failedToRead("Registrations", use.NotRead+". Cloud services may use any root key: read Associated resources in the console"))
	}
	for _, k := range use.RegisteredKeys {
		users[k.ID] = strings.Join(k.services(), ", ")
		for _, r := range k.Resources {
			a := asset{Kind: "cloud resource", ID: r.CRN, Name: r.Name, Where: r.Service, Fate: usedByCloud, Advice: moveResourcesFirst, Detail: `Uses the key "` + k.Name + `".`}
			if r.PreventsKeyDeletion {
				a.Detail += " Has a retention policy."
			}
			p.assets = append(p.assets, a)
		}
	}
	return users
}

// readKMIP lists the adapters of Key Protect. /api/v2 does not give out the material of objects.
func (p *kmsPlan) readKMIP(ctx context.Context) {
	type item struct{ ID, Name string }
	list := func(kind, path, adapter, advice string) []item {
		what := kind + "s"
		if adapter != "" {
			what += " of " + adapter
		}
		defer p.busy("Listing the " + kind + "s")()
		all, err := getAll(ctx, p.from, "listing them", "/kmip_adapters"+path, func(one item) string { return one.ID })
		p.noteGap(what, err)
		for _, one := range all {
			p.assets = append(p.assets, asset{Kind: kind, ID: one.ID, Name: one.Name, Where: adapter, Fate: mustReplace, Advice: advice})
		}
		return all
	}
	for _, a := range list("KMIP adapter", "?", "", "Make new adapters with `tumbler kmip setup`. Keep the old ones and their root keys until their clients have moved.") {
		path, name := "/"+url.PathEscape(a.ID), cmp.Or(a.Name, a.ID)
		list("KMIP certificate", path+"/certificates?", name, "Register each client again with `tumbler kmip client add`. It can keep its certificate.")
		list("KMIP object", path+"/kmip_objects?state=1,2,3,4&", name, // all but the destroyed ones
			"No command copies them. Let each client rotate to a new key in Tumbler while the old service still runs. Then make new backups: earlier ones need the old keys.")
	}
}
