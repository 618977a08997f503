package format0

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"
	"time"

	"github.com/google/uuid"

	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
)

// keysPerImport limits how many converted keys are in memory.
const keysPerImport = 1024

// The system internal key that makes the tags of records, as package kms has it.
const (
	tagKeyName  = "record-authentication-key"
	systemOwner = "tumbler"
)

// rolesOf has the roles that allow what a role of format 0 allowed.
var rolesOf = map[string][]kms.Role{
	"Manager": {kms.RoleManager, kms.RoleKeyPurge},
	"Writer":  {kms.RoleWriter},
	"Reader":  {kms.RoleReader},
}

func (c change) convert() fsm.Change { return fsm.Change{At: fsm.Time(c.At), By: c.By} }

// importRecords writes the records of the present format to an empty store.
func (c *conversion) importRecords(store *fsm.Store) error {
	old := c.state
	first, err := c.clusterRecords()
	if err != nil {
		return err
	}
	old.scan([]byte{prefixAPIKey}, func(_, value []byte) {
		var k apiKey
		if old.decode(value, &k) {
			record, err := c.convertAPIKey(k)
			first.APIKeys = append(first.APIKeys, record)
			old.fail(err)
		}
	})
	if old.err != nil {
		return old.err
	}
	if err := store.ApplyImport(first); err != nil {
		return err
	}
	next := fsm.Import{Index: first.Index}
	old.scan([]byte{prefixKey}, func(at, value []byte) {
		var k key
		switch {
		case !old.decode(value, &k), k.Purged:
			return
		case k.Class == order.SystemInternal && k.Metadata.Name == "token-signing-key": // the new cluster makes its own
			return
		case k.Class != order.KMS || !bytes.Equal(at[1:], k.ID[:]):
			old.fail(fmt.Errorf("%w: the record of key %x has class %d and id %v", errDamaged, at[1:], k.Class, k.ID))
			return
		}
		record, err := c.convertKey(k)
		old.fail(err)
		if next.Keys = append(next.Keys, record); len(next.Keys) == keysPerImport && err == nil {
			old.fail(store.ApplyImport(next))
			old.fail(c.progress("Converting the keys", int64(c.result.Versions), int64(old.cluster.NextBlob)))
			next.Keys = nil
		}
	})
	if old.err != nil {
		return old.err
	}
	return store.ApplyImport(next)
}

// clusterRecords returns the first import: the cluster with the converted unit as its only one, and
// a new key for tags.
func (c *conversion) clusterRecords() (fsm.Import, error) {
	old, unit := &c.state.cluster, c.unit.Status()
	administrators, err := unit.Administrators.Encode()
	if err != nil {
		return fsm.Import{}, err
	}
	state := &fsm.Cluster{
		ID: old.ID, Incarnation: old.Incarnation, Instance: old.Instance, FeatureLevel: fsm.FeatureLevel,
		LastOrder: max(old.LastOrder, unit.LastOrder), Administrators: administrators, Pattern: unit.Registers.CurrentPattern,
		Epochs: fsm.Epochs{Current: old.Epochs.Current, Last: old.Epochs.Last},
	}
	for _, p := range unit.Retired {
		state.Retired = append(state.Retired, fsm.RetiredKey{Pattern: p, Since: fsm.TimeOf(c.unit.RetiredSince(p)), Units: []uint32{unit.Number}})
	}
	sum := sha256.Sum256([]byte("tumbler/v1/" + tagKeyName))
	id, materialID := order.ID(sum[:16]), order.ID(uuid.New())
	blob, err := c.unit.NewTagKey(id, systemOwner, materialID[:])
	if err != nil {
		return fsm.Import{}, err
	}
	create := fsm.CreateKey{
		Key: id, Class: fsm.ClassSystem, Metadata: fsm.KeyMetadata{Name: tagKeyName}, State: fsm.KeyActive,
		Material: fsm.Material{ID: materialID}, By: systemOwner, At: fsm.TimeOf(time.Now()),
	}
	tagKey, err := create.ApplyTo(fsm.Key{})
	return fsm.Import{
		Index: c.state.applied, Cluster: state,
		// The order that enrolled the unit is not converted. The restore replaces this record.
		Units: []fsm.Unit{{Number: unit.Number, Role: unit.Role, Identity: unit.Identity, EnrolledBy: order.Digest{1}}},
		Keys:  []fsm.ImportedKey{{Key: tagKey, Blobs: []fsm.ImportedBlob{{Blob: blob}}}},
	}, err
}

func (c *conversion) tag(record []byte) (fsm.AuthTag, error) {
	mac, err := c.unit.Tag(record)
	if err != nil {
		return fsm.AuthTag{}, err
	}
	return fsm.AuthTag(mac), nil
}

func (c *conversion) convertAPIKey(k apiKey) (record fsm.APIKeyRecord, err error) {
	record = fsm.APIKeyRecord{ID: k.ID, Name: k.Name, Hash: k.Hash, Created: k.Created.convert()}
	shown := convertedAPIKey{ID: k.ID, Name: k.Name}
	for _, role := range rolesOf[k.Role] {
		record.Grants, shown.Roles = append(record.Grants, fsm.Grant{Role: string(role)}), append(shown.Roles, string(role))
	}
	if len(record.Grants) == 0 {
		return record, fmt.Errorf("%w: API key %v has the role %q", errDamaged, k.ID, k.Role)
	}
	c.result.APIKeys = append(c.result.APIKeys, shown)
	record.Tag, err = c.tag(record.AuthenticatedData())
	return record, err
}

func (c *conversion) convertKey(k key) (out fsm.ImportedKey, err error) {
	m := k.Metadata
	out.Key = fsm.Key{
		ID: k.ID, Class: k.Class, State: fsm.KeyState(k.State), PreviousState: fsm.KeyState(k.PreviousState), Revision: k.Revision,
		Created: k.Created.convert(), Updated: k.Updated.convert(), Deleted: k.Deleted.convert(),
		Metadata: fsm.KeyMetadata{
			Name: m.Name, Description: m.Description, KeyRing: kms.DefaultKeyRing, Aliases: m.Aliases, Tags: m.Tags,
			Extractable: m.Extractable, Expires: fsm.Time(m.Expires),
		},
	}
	isDamaged := false
	for _, v := range k.Versions {
		materialID := order.ID(uuid.New())
		out.Key.Versions = append(out.Key.Versions, fsm.KeyVersion{
			Number: v.Number, ID: v.ID, Imported: v.Imported, Created: v.Created.convert(), MaterialID: materialID,
		})
		quarantined, isQuarantined := c.state.bytes(quarantineKey(v.Blob))
		blob, _ := c.state.bytes(blobKey(c.state.cluster.Epochs.Current, v.Blob))
		switch bound, err := c.bind(k, v, blob, materialID); {
		case err == nil: // also after an order for its quarantine: the cluster has then rejected that
			blob = bound
		case isQuarantined:
			out.Blobs = append(out.Blobs, fsm.ImportedBlob{Blob: quarantined, Quarantined: true})
			c.result.Quarantined++
			continue
		case !c.allowDamaged:
			return out, fmt.Errorf("version %d of key %v (%q) cannot be converted: %w. Use another node or backup, "+
				"or give --allow-damaged-keys to convert the other keys", v.Number, k.ID, m.Name, err)
		default: // without the id of its material, no crypto unit uses the blob for this key
			isDamaged = true
		}
		out.Blobs = append(out.Blobs, fsm.ImportedBlob{Blob: blob})
	}
	if isDamaged {
		c.result.Damaged = append(c.result.Damaged, k.ID.String())
	}
	c.result.Keys, c.result.Versions = c.result.Keys+1, c.result.Versions+uint64(len(k.Versions))
	out.Key.Tag, err = c.tag(out.Key.AuthenticatedData())
	return out, err
}

// bind returns the blob of a version with the id of its material. Records of format 0 have no tags,
// but the header of a blob is authentic. So a record gets a tag only if it agrees with the headers.
func (c *conversion) bind(k key, v version, blob []byte, materialID order.ID) ([]byte, error) {
	use := cryptounit.UseRoot
	if k.Metadata.Extractable {
		use = cryptounit.UseStandard
	}
	h, err := cryptounit.ParseHeader(blob)
	if err != nil {
		return nil, err
	}
	if h.Key != k.ID || h.Version != v.Number || h.Class != k.Class || h.Use != use {
		return nil, errors.New("its record does not match its encrypted material")
	}
	return c.unit.Bind(blob, materialID[:])
}
