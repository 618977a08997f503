package aws

import (
	"context"
	"errors"
	"fmt"
	"math/big"
	"slices"
	"time"

	"tumbler/keystore"
	"tumbler/keystore/endpoint"
	"tumbler/keystore/objects"

	sdk "github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/kms"
	"github.com/aws/aws-sdk-go-v2/service/kms/types"
)

const (
	descriptionPrefix  = "Managed by Tumbler as key "
	versionAliasPrefix = "alias/tumbler/"
	deletionDays       = 7 // the shortest time that AWS allows
)

// description returns the text by which a KMS key is recognized as a version.
func description(key keystore.Key, version uint32) string {
	v := key.Versions[version-1]
	text := fmt.Sprintf("%s%s, version %d, check value %x", descriptionPrefix, key.ID, version, v.Check)
	if v.Mark != "" {
		text += ", mark " + v.Mark
	}
	return text
}

func versionAlias(key keystore.Key, version uint32) string {
	return fmt.Sprintf("%s%s/%d", versionAliasPrefix, key.ID, version)
}

// describe returns nil if there is no such key.
func (s *store) describe(ctx context.Context, idOrAlias string) (*types.KeyMetadata, error) {
	answer, err := s.kms.DescribeKey(ctx, &kms.DescribeKeyInput{KeyId: &idOrAlias})
	switch {
	case codeOf(err) == notFound:
		return nil, nil
	case err != nil:
		return nil, err
	case answer.KeyMetadata == nil || !endpoint.IsWord(sdk.ToString(answer.KeyMetadata.KeyId)):
		return nil, errOtherService
	}
	return answer.KeyMetadata, nil
}

// reading collects the KMS keys of a managed key.
type reading struct {
	*store
	key     keystore.Key
	journal *journal
	start   time.Time
	found   []objects.Object
}

// look describes a KMS key, and adds it if it is a version. ours is nil if it is not, and valid
// until the next call. A key that may not be described exists, and gives an error.
func (r *reading) look(ctx context.Context, idOrAlias string) (ours *objects.Object, exists bool, err error) {
	m, err := r.describe(ctx, idOrAlias)
	if m == nil {
		return nil, codeOf(err) == denied, explain(err)
	}
	if i := slices.IndexFunc(r.found, func(o objects.Object) bool { return o.ID == *m.KeyId }); i >= 0 {
		return &r.found[i], true, nil
	}
	i := slices.IndexFunc(r.key.Versions, func(v keystore.Version) bool { return description(r.key, v.Number) == sdk.ToString(m.Description) })
	if i < 0 || m.Origin != types.OriginTypeExternal {
		return nil, true, nil
	}
	state, known := states[m.KeyState]
	if !known {
		return nil, true, fmt.Errorf("AWS key %s is neither enabled, disabled, nor waiting for its import or deletion", *m.KeyId)
	}
	r.found = append(r.found, objects.Object{ID: *m.KeyId, Version: r.key.Versions[i].Number, State: state, Loose: true})
	return &r.found[len(r.found)-1], true, nil
}

var states = map[types.KeyState]objects.State{
	types.KeyStatePendingImport: objects.Empty, types.KeyStateEnabled: objects.Enabled, types.KeyStateDisabled: objects.Disabled,
	types.KeyStatePendingDeletion: objects.Doomed,
}

// lookAtStrays adds the KMS keys without the alias of their version, as far as they are known.
func (r *reading) lookAtStrays(ctx context.Context) error {
	for _, v := range r.key.Versions {
		for _, id := range slices.Concat(r.strays.with(description(r.key, v.Number)), r.strays.with(versionAlias(r.key, v.Number))) {
			if slices.ContainsFunc(r.found, func(o objects.Object) bool { return o.ID == id }) {
				continue
			}
			if _, _, err := r.look(ctx, id); err != nil && !errors.Is(err, errDenied) {
				return err
			}
		}
	}
	return nil
}

// searchStrays adds the KMS keys that only a search of all keys finds. The memo has a bit for each
// version that the keystore had: if one is missing, the search must be a new one.
func (r *reading) searchStrays(ctx context.Context) error {
	j := r.journal
	for {
		since := latest(r.start.Add(-searchInterval), r.key.OthersUntil.Add(j.lag), j.searchAfter)
		if err := r.search(ctx, since); err != nil {
			return err
		}
		if err := r.lookAtStrays(ctx); err != nil {
			return err
		}
		had := new(big.Int).SetBytes(r.key.Memo)
		if !j.searchAfter.IsZero() || had.AndNot(had, r.versions()).Sign() == 0 {
			j.searchAfter = time.Time{}
			return nil
		}
		j.searchAfter = r.start // it stays, since a search can take several calls of Read
	}
}

// Read finds the versions by their aliases, and compares them with the key's journal.
func (s *store) Read(ctx context.Context, key keystore.Key) (c objects.Copy, err error) {
	r := reading{store: s, key: key, journal: s.journals.of(key), start: time.Now()}
	for _, v := range key.Versions {
		if o, _, err := r.look(ctx, versionAlias(key, v.Number)); err != nil {
			return c, err
		} else if o != nil && o.Version == v.Number {
			o.Loose = false
			s.strays.add(description(key, v.Number), o.ID) // a lookalike may take its alias
		}
	}
	if o, exists, err := r.look(ctx, "alias/"+key.Name); err != nil && (!exists || !errors.Is(err, errDenied)) {
		return c, err
	} else if o != nil {
		o.Named = true
	} else if exists {
		c.Foreign = "another key in the keystore has the alias " + key.Name + ": remove the alias there"
	}
	if c.Wait = r.journal.waitForUnknown(key, r.start); c.Wait == nil {
		err = r.searchStrays(ctx)
		c.Wait, _ = errors.AsType[*keystore.WaitError](err)
	}
	if c.Wait != nil { // a revocation goes on with the keys that are known
		err = r.lookAtStrays(ctx)
	}
	if err != nil {
		return c, err
	}
	r.choose()
	c.Objects, c.Memo = r.found, r.versions().Bytes()
	err = r.journal.check(key, &c, r.start)
	r.noteDoubts(&c)
	return c, err
}

// versions returns a bit for each version that was found, as far as a memo has room.
func (r *reading) versions() *big.Int {
	bits := new(big.Int)
	for _, o := range r.found {
		if o.Version < 8*keystore.MaxMemo && (o.State != objects.Doomed || r.key.Versions[o.Version-1].State != keystore.Absent) {
			bits.SetBit(bits, int(o.Version), 1)
		}
	}
	return bits
}
