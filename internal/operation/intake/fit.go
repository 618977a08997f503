package intake

import (
	"bytes"
	"cmp"
	"crypto/hmac"
	"errors"
	"fmt"
	"slices"
	"strings"

	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/orchestrator"
)

var recordKeyID = fsm.SystemKeyID("record-authentication-key")

// checkState returns an error if the cluster can take no keys now.
func checkState(v *fsm.View) error {
	switch err := v.CheckMayTakeKeys(); {
	case err != nil:
		return err
	case v.NeedsNewTags():
		return reject(fsm.ErrOrderOpen, "the cluster still replaces its own keys: wait for `tumbler cluster exposed --kind own-keys --wait`")
	case len(v.RecordKeyBlobs()) == 0:
		return reject(fsm.ErrInvalid, "the cluster has served no call yet: run `tumbler kms key list` first")
	}
	return nil
}

func reject(kind *fsm.CommandError, detail string) error {
	return &fsm.CommandError{Code: kind.Code, Detail: detail}
}

// reason returns why an item was not taken.
func reason(err error) string {
	if rejection, ok := errors.AsType[*fsm.CommandError](err); ok && rejection.Detail != "" {
		return rejection.Detail
	}
	return err.Error()
}

// fitter makes the command that takes one item into a state.
type fitter struct {
	item
	view   *fsm.View
	unit   *cryptounit.Unit             // nil: only predict, and check no blob or tag
	rewrap func([]byte) ([]byte, error) // see cryptounit.Unit.Admit

	command fsm.TakeKey
	notes   []string // what the item loses
}

// fit fills the command, or returns why the item cannot be taken. The state must lack the item.
func (f *fitter) fit() error {
	f.command.Find, f.command.InstanceRevision = f.Find, f.view.InstanceSettings().Revision
	fsm.SetTagVersion(&f.command, f.view.Retirement().TagVersion())
	switch err := f.fitBlobs(); {
	case err != nil:
		return err
	case f.Find.Version != nil:
		return f.fitVersion()
	case f.Find.Record != nil:
		return f.fitRecord()
	case f.Find.Key != nil:
		return f.fitKey()
	case f.hadBreakIn():
		return errors.New("a data key has no tag, so the intruder of the break-in may have made it")
	}
	return nil
}

func (f *fitter) hadBreakIn() bool { return f.view.Retirement().BreakIn.Index != 0 }

// holders returns the units that keep the master key of a blob as a retired one, or nil if it is
// the current one. It returns an error if the cluster cannot open the blob, or must not trust it.
func holders(v *fsm.View, blob []byte) ([]uint32, error) {
	h, err := cryptounit.ParseHeader(blob)
	cluster := v.Cluster()
	if err != nil || h.Pattern == cluster.Pattern.Short() {
		return nil, err
	}
	const instead = "restore the backup for practice, with the file of a crypto unit of its time, and move your data to new keys"
	at := slices.IndexFunc(cluster.Retired, func(k fsm.RetiredKey) bool {
		return k.Pattern.Short() == h.Pattern && k.DestroyOrder == 0 && len(k.Units) > 0
	})
	if at < 0 {
		return nil, fmt.Errorf("its master key %x is destroyed or unknown: %s", h.Pattern[:8], instead)
	}
	if breakIn := v.Retirement().BreakIn; breakIn.Index != 0 {
		isLater := false
		err = v.EachRotation(func(r fsm.Rotation) bool {
			isLater = r.Number > breakIn.OrderNumber && r.OldPattern.Short() == h.Pattern
			return !isLater && r.Number > breakIn.OrderNumber
		})
		if err == nil && !isLater {
			err = fmt.Errorf("the intruder of the break-in may have its master key %x: %s", h.Pattern[:8], instead)
		}
	}
	return cluster.Retired[at].Units, err
}

// admit returns a blob of a key under the current master key. Its header is authentic.
func (f *fitter) admit(blob []byte, key fsm.ID) (_ cryptounit.KeyBlob, err error) {
	if _, err = holders(f.view, blob); err == nil && f.unit != nil {
		blob, err = f.rewrap(blob)
	}
	admitted := keyBlob(blob)
	if err == nil && admitted.Key != key {
		err = cryptounit.ErrBlobMismatch
	}
	return admitted, err
}

// keyBlob returns a blob with the values of its own header, which are zero if it has none.
func keyBlob(blob []byte) cryptounit.KeyBlob {
	h, _ := cryptounit.ParseHeader(blob)
	return cryptounit.KeyBlob{Blob: blob, Key: h.Key, Version: h.Version, Attributes: h.Attributes}
}

func (f *fitter) fitBlobs() error {
	f.command.Find.Material = nil
	for i, version := range f.Find.Versions() {
		var admitted cryptounit.KeyBlob
		err := errors.New("its material is quarantined or missing")
		for _, b := range f.Find.Material[i].Blobs { // two, if it was made during a rewrap
			if admitted, err = f.admit(b.Blob, f.Find.ID); err == nil {
				break
			}
		}
		if err != nil {
			return err
		}
		h, err := cryptounit.ParseHeader(admitted.Blob)
		class, pattern := fsm.ClassKMS, f.view.Cluster().Pattern
		if f.Find.Key != nil {
			class = f.Find.Key.Class
		}
		switch {
		case err != nil || h.Class != class || h.Version != version.Number || !bytes.Equal(h.Attributes, version.MaterialID[:]):
			return cryptounit.ErrBlobMismatch
		case f.unit != nil && h.Pattern != pattern.Short():
			return errors.New("the crypto unit does not have the current master key: try again")
		}
		f.command.Find.Material = append(f.command.Find.Material,
			fsm.Material{ID: version.MaterialID, Blobs: []fsm.PatternBlob{{Pattern: pattern, Blob: admitted.Blob}}})
	}
	return nil
}

func (f *fitter) mac(key cryptounit.KeyBlob, record []byte) (tag fsm.AuthTag, _ error) {
	if f.unit == nil {
		return tag, nil
	}
	key.Key = recordKeyID
	macs, err := f.unit.MAC(key, record)
	if err != nil {
		return tag, err
	}
	return fsm.AuthTag(macs[0]), nil
}

// tag returns the cluster's tag for a record.
func (f *fitter) tag(record []byte) (fsm.AuthTag, error) {
	return f.mac(keyBlob(f.view.RecordKeyBlobs()[0]), record)
}

// verify returns an error unless the cluster's record key, or one of others, has made a tag. After
// a break-in no other one counts: the rotation has also put the stolen one under the new master
// key.
func (f *fitter) verify(record []byte, tag fsm.AuthTag, others [][]byte) error {
	wanted, err := f.tag(record)
	if err != nil || f.unit == nil || hmac.Equal(wanted[:], tag[:]) {
		return err
	}
	if f.hadBreakIn() {
		return errors.New("its record is not authentic, or is from before the break-in")
	}
	for _, blob := range others {
		if key, err := f.admit(blob, recordKeyID); err == nil {
			if wanted, err := f.mac(key, record); err == nil && hmac.Equal(wanted[:], tag[:]) {
				return nil
			}
		}
	}
	return errors.New("its record is not authentic")
}

// keyRing returns a key ring of a state. Created is zero for the default one and a missing one.
func keyRing(v *fsm.View, name string) fsm.KeyRing {
	ring, _ := v.KeyRing(name)
	return ring
}

func otherTeam(ring string) error {
	return fmt.Errorf("the cluster's key ring %q is not the one that had it: if the team is the same, give --same-team", ring)
}

// checkTeam returns an error unless a key ring may get the material of an authentic record, which
// was in the key ring had at that time.
func (f *fitter) checkTeam(had string, at fsm.Time, name string) error {
	switch ring, err := f.view.KeyRing(name); {
	case errors.Is(err, fsm.ErrNotFound):
		return fmt.Errorf("the key ring %q is missing: create it, and give --same-team", name)
	case err != nil:
		return err
	case ring != f.SameTeam && (had != name || ring.Created.At > at):
		return otherTeam(name)
	}
	return nil
}

func (f *fitter) fitKey() (err error) {
	k := *f.Find.Key
	if err := f.verify(k.AuthenticatedData(), k.Tag, f.RecordKeys); err != nil {
		return err
	}
	if err := f.checkTeam(k.Metadata.KeyRing, k.Updated.At, k.Metadata.KeyRing); err != nil {
		return err
	}
	if id, ok := kms.ParseID(strings.TrimPrefix(k.Metadata.Description, orchestrator.RootKeyDescription)); ok && f.isManaged() {
		if managed, err := f.view.VaultRecord(id); err == nil && orchestrator.VersionsOf(&managed) == nil {
			return errors.New("the cluster has destroyed its managed key")
		}
	}
	k.Metadata.Aliases = slices.DeleteFunc(slices.Clone(k.Metadata.Aliases), f.losesAlias)
	if k.State == fsm.KeyDestroyed {
		f.notes = append(f.notes, "it is deleted, as in the backup")
	}
	k.Tag, err = f.tag(k.AuthenticatedData())
	f.command.Find.Key = &k
	return err
}

func (f *fitter) losesAlias(alias string) bool {
	if _, err := f.view.KeyByAlias(alias); err == nil {
		f.notes = append(f.notes, fmt.Sprintf("another key has its alias %q, so use its id", alias))
		return true
	}
	path := alias[:max(0, strings.LastIndexByte(alias, '/'))]
	mount, _ := f.view.Mount(path)
	if path == "" || path == fsm.DefaultMount || mount.KeyRing == f.Find.Key.Metadata.KeyRing {
		return false
	}
	f.notes = append(f.notes, fmt.Sprintf("it loses the alias %q, since its key ring has no such mount", alias))
	return true
}

var errOtherKey = errors.New("another key has the id of its key")

func (f *fitter) fitVersion() error {
	version := *f.Find.Version
	own, err := f.view.Key(f.Find.ID)
	if errors.Is(err, fsm.ErrNotFound) {
		return errors.New("its key is missing")
	} else if err != nil {
		return err
	}
	if err := f.verify(own.AuthenticatedData(), own.Tag, nil); err != nil {
		return err
	}
	if proof := f.Proof; proof != nil {
		if proof.ID != own.ID || proof.Created != own.Created || !slices.Contains(proof.Versions, version) {
			return errOtherKey // callers can choose ids
		}
		if err := errors.Join(f.verify(proof.AuthenticatedData(), proof.Tag, f.RecordKeys), f.checkTeam(proof.Metadata.KeyRing, proof.Updated.At, own.Metadata.KeyRing)); err != nil {
			return err
		}
	}
	switch {
	case own.Created != f.Owner.Created:
		return errOtherKey
	case keyOwner(f.view, &own) != f.Owner:
		return errors.New("its key has got another name or key ring: try again")
	case own.State == fsm.KeyDestroyed:
		return errors.New("its key is deleted: restore that first")
	case own.VersionNumber(version.ID) != 0:
		return errors.New("another version has its id")
	case version.Number < own.MinVersion:
		f.notes = append(f.notes, "it is switched off: see `tumbler kms key min-version`")
	case version.Number > own.CurrentVersion().Number:
		f.notes = append(f.notes, "it becomes the current version")
	}
	f.command.ExpectedRevision = own.Revision
	f.command.Tag, err = f.tag(own.WithVersion(version).AuthenticatedData())
	return err
}

func (f *fitter) fitRecord() error {
	r := *f.Find.Record
	traits := r.Kind.Traits()
	if traits.NeedsRecordKey && len(f.RecordKeys) > 0 {
		return errors.New("its PINs need a record key that the cluster does not have")
	}
	if err := f.verify(r.AuthenticatedData(), r.Tag, f.RecordKeys); err != nil {
		return err
	}
	if err := f.checkReceiver(&r); err != nil {
		return err
	}
	own, err := f.view.VaultRecord(r.ID)
	if err == nil { // a managed key with fewer versions
		f.command.ExpectedRevision, r.Revision = own.Revision, own.Revision+1
		err = cmp.Or(f.verify(own.AuthenticatedData(), own.Tag, nil), orchestrator.CheckReplaces(&r, &own))
	}
	if err != nil && !errors.Is(err, fsm.ErrNotFound) {
		return err
	}
	if traits.IsSealedByParent {
		if err := f.reseal(&r); err != nil {
			return err
		}
	}
	if traits.OwnsKEK { // a replaced master key may open this KEK, so it seals nothing new
		kek := *f.Find.Key
		kek.Versions = slices.Clone(kek.Versions)
		kek.Versions[len(kek.Versions)-1].Retired = f.view.Retirement().Cutover.At
		f.command.Find.Key = &kek
	}
	r.Tag, err = f.tag(r.AuthenticatedData())
	f.command.Find.Record = &r
	return err
}

// checkReceiver checks the token, vault or key ring that would get an authentic record or its keys.
func (f *fitter) checkReceiver(r *fsm.VaultRecord) error {
	if check := rulesOf(r).checkReceiver; check != nil {
		return check(f, r)
	}
	kind := fsm.RecordKind(r.Kind.Traits().Parent)
	if vault, err := f.view.VaultRecord(r.Vault); err == nil && vault.Kind != kind {
		return fmt.Errorf("another record has the id of its vault or adapter %s", r.Vault)
	}
	if ring, since := orchestrator.KeyRingOf(r); ring != "" {
		return f.checkTeam(ring, since, ring)
	}
	return nil
}

// reseal moves the values of a record to the current KEK of its vault.
func (f *fitter) reseal(r *fsm.VaultRecord) error {
	kek, err := f.view.Key(r.Vault)
	if err != nil {
		return fmt.Errorf("its vault %s is missing", r.Vault)
	}
	if len(f.KEK) == 0 {
		return errors.New("the backup lacks the key of its vault that has sealed it")
	}
	from, err := f.admit(f.KEK, r.Vault)
	if err != nil {
		return err
	}
	blob, err := f.view.CurrentBlob(kek.CurrentVersion().BlobNumber)
	to := keyBlob(blob)
	switch {
	case err != nil:
		return err
	case from.Version != max(1, r.KeyVersion):
		return cryptounit.ErrBlobMismatch
	case bytes.Equal(from.Attributes, to.Attributes):
		return nil
	case rulesOf(r).reseal == nil:
		return errors.New("the cluster has replaced the key that has sealed it: restore the backup for practice to read it")
	case from.Version >= to.Version:
		return errors.New("the other history has replaced the key of its vault: rotate the master key, and try again")
	}
	if r.KeyVersion = fsm.StoredVersion(to.Version); f.unit == nil {
		return nil
	}
	return rulesOf(r).reseal(f.unit, r, from, to)
}
