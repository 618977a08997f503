package doors_test

import (
	"cmp"
	"crypto/aes"
	"crypto/cipher"
	"encoding/base64"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/fxamacker/cbor/v2"
	"github.com/stretchr/testify/require"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/format/transitkey"
	"tumbler/kms"
	"tumbler/orchestrator"
)

const day = 24 * time.Hour

// rolesThatMay says who may do what, and only with the things of the own team. "use", "sign" and
// "export" need the material of a key.
var rolesThatMay = map[string][]string{
	"sign-in": {"Manager", "Writer", "ReaderPlus", "Reader", "KeyPurge"},
	"see":     {"Manager", "Writer", "ReaderPlus", "Reader"},
	"use":     {"Manager", "Writer", "ReaderPlus", "Reader"},
	"sign":    {"Manager", "Writer", "ReaderPlus"},
	"read":    {"Manager", "Writer", "ReaderPlus"},
	"change":  {"Manager", "Writer"},
	"export":  {"Manager"},
	"manage":  {"Manager"},
	"purge":   {"KeyPurge"},
	"nobody":  nil,
}

// A thing is something in the state.
type thing struct {
	kind, name string
	team       string // "": the instance
	edition    any    // differs after each change that a caller has asked for
	key        fsm.Key
}

// A material is one version of a key.
type material struct {
	team     string
	mayLeave bool
	sample   []byte    // a ciphertext of AES-GCM; nil: it is no such key
	deleted  time.Time // with its key; zero: it is not
	trimmed  time.Time
}

type model struct {
	index     uint64
	things    map[string]thing     // by id
	materials map[fsm.ID]*material // by the id of the version
	secrets   map[string]string    // the team that has chosen a secret
	managed   map[fsm.ID]string    // the team of a managed key, by the ids of its materials
	history   []string
}

func newModel() model {
	return model{materials: map[fsm.ID]*material{}, secrets: map[string]string{}, managed: map[fsm.ID]string{}}
}

func (w *world) forbid(isBroken bool, format string, args ...any) {
	if isBroken {
		w.t.Fatalf("%s\nThe last calls that have succeeded:\n%s", fmt.Sprintf(format, args...), strings.Join(w.history[max(0, len(w.history)-10):], "\n"))
	}
}

// step makes a call as a random caller, and judges it.
func (w *world) step(what *call) (ok bool, answer string) {
	c := &caller{world: w, team: oneOf(w, w.teams...), role: oneOf(w, rolesThatMay["sign-in"]...), isNosy: w.IntN(3) == 0}
	if w.IntN(4) > 0 {
		c.role = cmp.Or(append(rolesThatMay[what.need], "Manager")...)
	}
	path, body, _ := strings.Cut(c.expand(what.path+" "+what.body), " ")
	w.event.Store(new(kms.Event))
	if ok, answer = c.send(what.method, path, body); ok {
		w.history = append(w.history, fmt.Sprintf("%s of %s: %s %s %.200s", c.role, c.name, what.method, path, body))
		c.remember(answer)
	}
	before := w.things
	w.judgeState(c)
	if c.judgeAnswer(answer); ok {
		c.judgeSuccess(what, before)
	}
	return ok, answer
}

func (c *caller) judgeSuccess(what *call, before map[string]thing) {
	e := c.event.Load()
	c.forbid(!slices.Contains(rolesThatMay[what.need], c.role), "the role %s has done what needs %q", c.role, what.need)
	c.forbid(before[e.Principal].team == c.other.name, "the caller has acted as the other team")
	c.forbid(before[e.Target].team == c.other.name, "the call was about a thing of the other team")
	key, needsMaterial := e.Target, slices.Contains([]string{"use", "sign", "export"}, what.need)
	if what.method == "KMIP" {
		key, needsMaterial = c.values["root"][0], slices.Contains([]string{"kmip.get", "kmip.encrypt", "kmip.decrypt"}, what.path)
	}
	isOff := func(it thing) bool { return it.key.State == kms.Suspended || it.key.State == kms.Destroyed }
	c.forbid(needsMaterial && isOff(before[key]) && isOff(c.things[key]), "key %s has worked, although it is disabled or deleted", key)
}

var inBase64 = regexp.MustCompile(`"([A-Za-z0-9+/]{43,}=*)"`)

// judgeAnswer looks for secrets in an answer, also in a refusal.
func (c *caller) judgeAnswer(answer string) {
	c.forbid(strings.Contains(answer, string(c.other.plaintext())), "the answer has the plaintext of the other team")
	for _, match := range inBase64.FindAllStringSubmatch(answer, -1) {
		value, _ := base64.StdEncoding.DecodeString(match[1])
		if c.judgeAnswer(string(value)); len(value) != 32 {
			continue
		}
		c.forbid(c.secrets[string(value)] == c.other.name, "the answer has a secret of the other team")
		isKey, mayLeave := false, false
		for _, m := range c.materials {
			if m.is(value) {
				isKey, mayLeave = true, mayLeave || m.mayLeave && m.team == c.name
			}
		}
		c.forbid(isKey && !mayLeave, "the answer has a key that must not leave")
	}
}

func newGCM(key []byte) cipher.AEAD {
	return must(cipher.NewGCMWithRandomNonce(must(aes.NewCipher(key))))
}

func (m *material) is(secret []byte) bool {
	_, err := newGCM(secret).Open(nil, nil, m.sample, nil)
	return err == nil
}

// judgeState compares the state with the previous one. c has caused the changes; nil: the cluster.
func (w *world) judgeState(c *caller) {
	v := must(w.cluster.Nodes[0].LocalView())
	defer v.Close()
	if v.Index() == w.index {
		return
	}
	before := w.things
	w.index, w.things = v.Index(), w.readThings(v)
	all := maps.Clone(w.things)
	maps.Copy(all, before)
	maps.DeleteFunc(all, func(id string, _ thing) bool { return before[id].edition == w.things[id].edition })
	for _, id := range slices.Sorted(maps.Keys(all)) {
		old, now := before[id], w.things[id]
		for _, it := range []thing{old, now} {
			if c != nil && it.kind != "" && !mayBeDistribution(old, now) {
				w.forbid(it.team != c.name, "the %s has changed the %s %s of %q", c.name, it.kind, id, it.team)
			}
		}
		w.forbid(old.kind == "kmipobject" && now.kind == "", "the KMIP object %s is gone", id)
		w.judgeVersions(v, c, old.key, now.key)
		if i := slices.IndexFunc(w.teams, func(t *team) bool { return t.name == now.team }); i >= 0 && (c != nil || now.kind != "apikey" && now.kind != "rule") {
			w.teams[i].learn(id, now) // without the credentials from the set-up, which must stay
		}
	}
}

// mayBeDistribution reports whether the orchestrator may have made a change in the background.
func mayBeDistribution(old, now thing) bool {
	return now.key.Updated.By == kms.ByOrchestrator || now.kind == "" && (old.kind == "keystore" || old.key.Created.By == kms.ByOrchestrator)
}

// judgeVersions checks where new material comes from, and when old material may go.
func (w *world) judgeVersions(v *fsm.View, c *caller, old, now fsm.Key) {
	at := w.cluster.Now()
	since := func(t time.Time, holds bool) time.Time {
		return map[bool]time.Time{true: cmp.Or(t, now.Updated.At.Time())}[holds]
	}
	for _, version := range now.Versions {
		m := w.materials[version.ID]
		if m == nil {
			m = &material{team: now.Metadata.KeyRing, mayLeave: now.Metadata.Transit.Exportable, sample: w.sample(v, now, version)}
			w.materials[version.ID] = m
			w.forbid(cmp.Or(w.managed[version.MaterialID], m.team) != m.team, "key %s has a managed key of the other team", now.ID)
			for secret, team := range w.secrets {
				w.forbid(team != m.team && m.is([]byte(secret)), "key %s has a secret of the other team", now.ID)
			}
		}
		m.deleted, m.trimmed = since(m.deleted, now.State == kms.Destroyed), since(m.trimmed, version.Number < now.Metadata.Transit.MinAvailable)
	}
	for _, version := range old.Versions {
		m := w.materials[version.ID]
		_, stays := now.Version(version.Number)
		isPurged := c != nil && c.role == "KeyPurge" && at.Sub(cmp.Or(m.deleted, at)) >= 4*time.Hour
		isManaged := old.Created.By == kms.ByOrchestrator && now.Revision == 0
		w.forbid(!stays && !isPurged && !isManaged && at.Sub(cmp.Or(m.trimmed, at)) < 30*day, "version %d of key %s is gone too soon", version.Number, old.ID)
	}
}

// sample asks the crypto unit itself, so that no rule of an interface is in the way.
func (w *world) sample(v *fsm.View, key fsm.Key, version fsm.KeyVersion) []byte {
	unit := w.cluster.Nodes[0].Unit
	blob := cryptounit.KeyBlob{Blob: must(v.CurrentBlob(version.BlobNumber)), Key: key.ID, Version: version.Number, Attributes: version.MaterialID[:]}
	switch {
	case key.Metadata.Algorithm == transitkey.AES256.String():
		return must(unit.Transit(blob, &transitkey.Request{Operation: transitkey.Encrypt, Data: []byte("sample")})).Data
	case key.Metadata.Extractable:
		secret := string(must(unit.Export(blob)))
		w.secrets[secret] = cmp.Or(w.secrets[secret], key.Metadata.KeyRing)
	case key.Metadata.Algorithm == "":
		iv, ciphertext, err := unit.Wrap(blob, []byte("sample"), nil)
		return append(iv, must(ciphertext, err)...)
	}
	return nil
}

var recordKinds = map[fsm.RecordKind]string{
	fsm.KindVault: "vault", fsm.KindKeystore: "keystore", fsm.KindTemplate: "template", fsm.KindManagedKey: "managed", fsm.KindApproval: "approval",
	fsm.KindToken: "token", fsm.KindObject: "object", fsm.KindKMIPAdapter: "adapter", fsm.KindKMIPCertificate: "client", fsm.KindKMIPObject: "kmipobject",
}

func (w *world) readThings(v *fsm.View) map[string]thing {
	settings := v.InstanceSettings()
	rings, mounts := map[fsm.KeyRing]fsm.KeyRingLimits{}, slices.Clone(settings.Mounts)
	for _, ring := range must(v.KeyRingsAfter("", kms.MaxIndexedKeyRings)) {
		rings[ring] = new(must(v.SettingsRecord(fsm.KindKeyRing, ring.Name))).KeyRingSettings().Limits
		for _, path := range must(v.MountPaths(ring.Name)) {
			mounts = append(mounts, must(v.Mount(path)))
		}
	}
	all := map[string]thing{"instance": {kind: "instance", edition: fmt.Sprint(settings.Policies, rings, must(v.Issuers())[0].Serial)}}
	require.NoError(w.t, v.Keys(fsm.KeyFilter{States: []kms.State{kms.Active, kms.Suspended, kms.Deactivated, kms.Destroyed}}, func(k fsm.Key) (bool, error) {
		all[k.ID.String()] = thing{"key", k.Metadata.Name, k.Metadata.KeyRing, k.Revision, k}
		return true, nil
	}))
	for _, m := range mounts {
		all[m.ID.String()] = thing{kind: "mount", name: m.Path, team: m.KeyRing, edition: m}
	}
	w.readRecords(v, all, fsm.ID{}, "")
	for _, k := range must(v.APIKeys()) {
		var teams []string
		for _, g := range k.Grants {
			teams = append(teams, cmp.Or(all[cmp.Or(g.Key, g.Vault, g.Token).String()].team, g.KeyRing))
			w.forbid(g.Role == "KeyPurge" && k.Sponsor != fsm.ID{}, "a Manager has given the role KeyPurge")
		}
		all[k.ID.String()] = thing{kind: "apikey", name: k.Name, team: strings.Join(slices.Compact(teams), "+"), edition: k.Tag}
	}
	for _, r := range must(v.SignInRules()) {
		all[r.Serial.String()] = thing{kind: "rule", name: r.Name, team: all[r.Rule.APIKey.String()].team, edition: r.Tag}
	}
	return all
}

// readRecords adds what is in a vault, a token or an adapter. With a zero id it adds all of those.
func (w *world) readRecords(v *fsm.View, all map[string]thing, in fsm.ID, team string) {
	for kind, name := range recordKinds {
		for _, id := range must(v.VaultRecords(kind, in)) {
			r := must(v.VaultRecord(id))
			it := thing{kind: name, name: r.Name, team: cmp.Or(team, w.things[id.String()].team, r.Name), edition: r.Revision}
			if kind <= fsm.KindApproval { // the orchestrator also writes these records by itself
				var entry orchestrator.Entry
				it.edition = must(&entry, cbor.Unmarshal(r.Body, &entry)).Updated
			}
			if kind == fsm.KindManagedKey && it.edition != w.things[id.String()].edition {
				key := &orchestrator.Key{Entry: orchestrator.Entry{ID: id}}
				_, materials := must(key, cbor.Unmarshal(r.Body, key)).Exposure(fsm.Lockout{})
				for _, m := range materials {
					w.managed[m] = team
				}
			}
			if all[id.String()] = it; team == "" {
				w.readRecords(v, all, id, it.team)
			}
		}
	}
}
