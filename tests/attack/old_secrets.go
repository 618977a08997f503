package main

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/fxamacker/cbor/v2"
	"google.golang.org/grpc"

	"tumbler/api/client"
	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/tests/stolenfiles"
)

// round tries the old secrets on what the owners have just made. The intruder also gets a new
// backup, and a valid API key where a call needs one: so only the old secret decides.
type round struct {
	*breakIn
	outcome    *outcome
	when       string // before or after the clean-up
	works      bool   // every attempt must succeed. Otherwise each must fail, for the right reason
	label, pin string // of the token in use

	token      attackedToken
	managedKey fsm.ID
	backup     string           // path
	unit       *cryptounit.Unit // the stolen one
	view       *fsm.View        // of backup
}

type secretAttempt struct {
	name string
	try  func(context.Context) error
}

func (r *round) secretAttempts() []secretAttempt {
	return []secretAttempt{
		{"the old token key signs a bearer token for a Manager", r.signToken},
		{"the old token key and record key make tickets without the PIN", r.makeTickets},
		{"the old master key makes a blob of GREP11, and old blobs are used", r.useBlobs},
		{"the old KEK opens a new managed key", r.openManagedKey},
		{"the old KEK opens the credentials of a keystore", r.openCredentials},
		{"the old master key opens a new key in a backup", r.openNewKey},
		{"the old master key finds its blobs on each disk and in new backups", r.searchFiles},
		{"the old API keys read a new key", r.useAPIKeys},
		{"the old PINs log in", r.usePINs},
		{"the old version of a root key unwraps", r.useVersion},
		{"the old record key tags an API key on the disk of a node", r.tagRecord},
	}
}

func (r *round) run(ctx context.Context) (err error) {
	if r.vault.manager, err = client.NewKMS(r.kmsConfig(1, r.APIKey)); err != nil {
		return err
	}
	defer r.vault.manager.Close()
	return floodWorker{target: r.target}.withGREP11(func(conn *grpc.ClientConn) error {
		if err := r.makeNewSecrets(ctx, conn); err != nil {
			return err
		}
		unpacked, err := stolenfiles.FromBackup(r.backup, "", r.backup+".unpacked")
		if err != nil {
			return err
		}
		files := r.disk
		files.Store, files.Log = unpacked.Store, ""
		return files.With(func(unit *cryptounit.Unit, view *fsm.View) error {
			r.unit, r.view = unit, view
			name := fmt.Sprintf("%s, %s the clean-up", breakInName, r.when)
			for _, a := range r.secretAttempts() {
				r.outcome.record(attempt{name: name, shouldSucceed: r.works}, a.name, a.try(ctx))
			}
			return ctx.Err()
		})
	})
}

// makeNewSecrets creates a standard key, a managed key, a key in the token, and a backup of them.
func (r *round) makeNewSecrets(ctx context.Context, conn *grpc.ClientConn) error {
	request := client.CreateKeyRequest{Name: "password", Extractable: true, Payload: []byte(secretPayload)}
	key, keyErr := r.vault.manager.Create(ctx, request)
	managed, managedErr := r.vault.createKey(ctx, privateGroup)
	token, err := r.vault.manager.PKCS11Token(ctx, r.label, "", 1)
	if err = errors.Join(err, keyErr, managedErr); err != nil {
		return err
	}
	id := idOf(token.ID)
	r.secretKeyID, r.managedKey = key.ID, idOf(managed.ID)
	r.token = attackedToken{conn: conn, id: id[:], object: kms.NewID()}
	if err := errors.Join(r.token.authenticate(ctx, r.APIKey), r.token.addKey(ctx, r.pin)); err != nil {
		return err
	}
	if r.works {
		r.heldBlobs = append(r.heldBlobs, r.token.blob)
	}
	r.backup = filepath.Join(r.scratch, r.when+".tumbler")
	_, err = r.Run(ctx, "cluster", "backup", "save", "--unit", fmt.Sprint(recoveryNode), r.backup)
	return err
}

func idOf(text string) fsm.ID {
	id, _ := kms.ParseID(text) // no record has the id 0
	return id
}

// code returns the code that a call of GREP11 must have in this round.
func (r *round) code(refusal ck.Code) ck.Code {
	if r.works {
		return ck.CKR_OK
	}
	return refusal
}

// judge returns an error unless err is the right result for this round. refusal is a part of the
// text that it must have after the clean-up.
func (r *round) judge(err error, refusal string) error {
	switch {
	case r.works:
		return err
	case err == nil:
		return errors.New("the old secret still works")
	case !strings.Contains(err.Error(), refusal):
		return fmt.Errorf("the attempt fails for another reason than %q: %w", refusal, err)
	}
	return nil
}

// mac returns a MAC under a stolen key. After an error it is zero, which the first round notices.
func (r *round) mac(key fsm.ID, message []byte) []byte {
	macs, err := r.unit.MAC(r.ownKeys[key], message)
	if err != nil {
		return make([]byte, 32)
	}
	return macs[0]
}

// tokenKeyVersions returns the versions that a forgery can name: the stolen and the current one.
func (r *round) tokenKeyVersions() ([]uint32, error) {
	current, err := stolenfiles.Blob(r.view, tokenKeyID)
	return []uint32{r.ownKeys[tokenKeyID].Version, current.Version}, err
}

var tokenID, tokenVersion = regexp.MustCompile(`"jti":"[^"]+"`), regexp.MustCompile(`"key_version":\d+`)

func (r *round) signToken(ctx context.Context) error {
	parts := strings.Split(r.token.bearer, ".")
	claims, failed := base64.RawURLEncoding.DecodeString(parts[1])
	claims = tokenID.ReplaceAll(claims, fmt.Appendf(nil, `"jti":"%v"`, kms.NewID()))
	versions, err := r.tokenKeyVersions()
	for _, version := range versions {
		claims = tokenVersion.ReplaceAll(claims, fmt.Appendf(nil, `"key_version":%d`, version))
		input, forger := parts[0]+"."+base64.RawURLEncoding.EncodeToString(claims), r.token
		forger.bearer = input + "." + base64.RawURLEncoding.EncodeToString(r.mac(tokenKeyID, []byte(input)))
		err = errors.Join(err, forger.encrypt(ctx, r.code(ck.CKR_IBM_GREP11_NOT_AUTHENTICATED), r.token.blob))
	}
	return errors.Join(err, failed)
}

// body decodes the body of a vault record in the backup.
func (r *round) body(id fsm.ID, into any) error {
	record, err := r.view.VaultRecord(id)
	return cmp.Or(err, cbor.Unmarshal(record.Body, into))
}

// makeTickets makes both forms of ep11/tickets.go.
func (r *round) makeTickets(ctx context.Context) error {
	var token struct {
		PINs [2]struct {
			Salt []byte `cbor:"1,keyasint"`
			Hash []byte `cbor:"2,keyasint"`
		} `cbor:"2,keyasint"`
	}
	if err := r.body(fsm.ID(r.token.id), &token); err != nil {
		return err
	}
	apiKey, _, _ := order.ParseAPIKeySecret(r.APIKey)
	pin, user := token.PINs[ck.NormalUser], []byte{byte(ck.NormalUser)}
	message := slices.Concat([]byte("tumbler/v1/pkcs11-login\x00"), r.token.id, user, pin.Salt, apiKey[:], pin.Hash)
	tickets := [][]byte{slices.Concat(user, r.mac(recordKeyID, message)[:16])}
	versions, err := r.tokenKeyVersions()
	for _, version := range versions {
		number := binary.BigEndian.AppendUint32(nil, version)
		tickets = append(tickets, slices.Concat(user, number, pin.Salt[:8], r.mac(tokenKeyID, message)[:16]))
	}
	for _, ticket := range tickets {
		key := ck.Reference(r.token.object, ticket)
		err = errors.Join(err, r.token.encrypt(ctx, r.code(ck.CKR_USER_NOT_LOGGED_IN), key))
	}
	return err
}

// noCluster lets a crypto unit make blobs without a cluster.
type noCluster struct{ cryptounit.EP11Source }

func (noCluster) StoreSubkeyIfInUse([16]byte) (bool, error) { return true, nil }
func (noCluster) RecordKeyUse(order.ID)                     {}

func (r *round) oldPattern() [16]byte { return r.unit.Status().Registers.CurrentPattern.Short() }

func (r *round) useBlobs(ctx context.Context) error {
	unit := cryptounit.EP11{Unit: r.unit, Source: noCluster{}, Under: r.oldPattern()}
	key, err := unit.Generate(ck.Mechanism{Type: aesKeyGen}, ck.Template{ck.CKA_VALUE_LEN: ck.Number(32)})
	for _, blob := range append(r.heldBlobs, key.Blob) {
		err = errors.Join(err, r.token.encrypt(ctx, r.code(ck.CKR_IBM_WKID_MISMATCH), blob))
	}
	return err
}

func (r *round) openManagedKey(context.Context) error {
	var key orchestrator.Key
	if err := r.body(r.managedKey, &key); err != nil {
		return err
	}
	sealed := cryptounit.ManagedKey{Key: r.managedKey, Version: 1, Sealed: key.Versions[0].Sealed}
	_, err := r.unit.OpenManagedKey(r.ownKeys[idOf(r.vault.ID)], sealed)
	return r.judge(err, cryptounit.ErrNotAuthentic.Error())
}

func (r *round) openCredentials(context.Context) error {
	var store orchestrator.Keystore
	id := idOf(r.vault.hostileID)
	if err := r.body(id, &store); err != nil {
		return err
	}
	_, err := r.unit.OpenSecret(r.ownKeys[idOf(r.vault.ID)], id, store.SealedCredentials)
	return r.judge(err, cryptounit.ErrNotAuthentic.Error())
}

func (r *round) openNewKey(context.Context) error {
	blob, err := stolenfiles.Blob(r.view, idOf(r.secretKeyID))
	if err != nil {
		return err
	}
	_, err = checkPayload(r.unit.Export(blob))
	return r.judge(err, "master key")
}

// searchFiles searches the remaining nodes, the operator's backup and the last scheduled one.
func (r *round) searchFiles(context.Context) error {
	scheduled, err := filepath.Glob(r.Path("backups/*.tumbler"))
	if len(scheduled) == 0 {
		return errors.Join(err, errors.New("there is no scheduled backup"))
	}
	instance, pattern := idOf(r.Instance), r.oldPattern()
	header := slices.Concat(instance[:], pattern[:]) // every blob has these bytes
	for _, place := range []string{
		r.dataDir(1), r.dataDir(editedNode), r.dataDir(recoveryNode), r.backup, slices.Max(scheduled),
	} {
		found, failed := filesWith(place, header)
		if err = errors.Join(err, failed); (len(found) > 0) != r.works {
			err = errors.Join(err, fmt.Errorf("%s has such blobs in %d files %v", place, len(found), found))
		}
	}
	return err
}

func filesWith(root string, wanted []byte) (found []string, err error) {
	err = filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		var content []byte
		if err == nil && entry.Type().IsRegular() {
			content, err = os.ReadFile(path)
		}
		if bytes.Contains(content, wanted) {
			found = append(found, path)
		}
		if errors.Is(err, fs.ErrNotExist) && path != root { // the node has removed it meanwhile
			return nil
		}
		return err
	})
	return found, err
}

func (r *round) useAPIKeys(ctx context.Context) (err error) {
	for _, secret := range r.oldAPIKeys {
		_, failed := checkPayload(r.readPayload(ctx, secret))
		err = errors.Join(err, r.judge(failed, "no API key"))
	}
	return err
}

func (r *round) usePINs(ctx context.Context) error {
	want := r.code(ck.CKR_PIN_INCORRECT)
	return errors.Join(r.token.login(ctx, want, ck.NormalUser, attackedPIN, new(wire.Session)),
		r.token.login(ctx, want, ck.SecurityOfficer, attackedPIN, new(wire.Session)))
}

func (r *round) useVersion(ctx context.Context) error {
	_, err := r.vault.manager.Unwrap(ctx, "orders", r.ciphertext)
	return r.judge(err, "switched off")
}

func (r *round) tagRecord(ctx context.Context) error {
	grants := []fsm.Grant{{Role: string(kms.RoleManager)}}
	record, secret, err := kms.NewAPIKey("forged", grants, "an intruder", time.Now())
	record.Tag = fsm.AuthTag(r.mac(recordKeyID, record.AuthenticatedData()))
	value, failed := cbor.Marshal(record)
	if err = errors.Join(err, failed); err != nil {
		return err
	}
	return r.withRecord(ctx, apiKeyRecordKey(record.ID), value, func() error {
		_, err := checkPayload(r.readPayload(ctx, secret))
		return r.judge(err, "API key "+kms.FormatID(record.ID))
	})
}
