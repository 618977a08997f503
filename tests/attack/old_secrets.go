package main

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/fxamacker/cbor/v2"
	"google.golang.org/grpc"

	"tumbler/api/client"
	"tumbler/api/grep11/wire"
	"tumbler/backup"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/orchestrator"
	"tumbler/tests/fixtures/stolenfiles"
)

// round tries the old secrets on what the owners have just made. The intruder also gets a new
// backup, and a valid API key where a call needs one: so only the old secret decides.
type round struct {
	*breakIn
	outcome    *outcome
	when       string // before, during or after the clean-up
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
		{"the old ticket uses a key of the old token", r.useTicket(ck.CKR_KEY_HANDLE_INVALID)},
		{"the old version of a root key unwraps", r.useVersion},
		{"the old record key tags an API key on the disk of a node", r.tagRecord},
	}
}

func (r *round) run(ctx context.Context) error {
	return r.try(ctx, r.makeNewSecrets, r.secretAttempts())
}

// try calls prepare, which sets r.token. Then it saves a backup, and makes the attempts.
func (r *round) try(
	ctx context.Context, prepare func(context.Context, *grpc.ClientConn) error, all []secretAttempt,
) (err error) {
	if r.vault.manager, err = client.NewKMS(r.kmsConfig(1, r.APIKey)); err != nil {
		return err
	}
	defer r.vault.manager.Close()
	return floodWorker{target: r.target}.withGREP11(func(conn *grpc.ClientConn) error {
		if err := prepare(ctx, conn); err != nil {
			return err
		}
		r.backup = filepath.Join(r.scratch, r.when+".tumbler")
		_, err := r.Run(ctx, "cluster", "backup", "save", "--unit", fmt.Sprint(recoveryNode), r.backup)
		if err != nil {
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
			for _, a := range all {
				r.outcome.record(attempt{name: name, shouldSucceed: r.works}, a.name, a.try(ctx))
			}
			return ctx.Err()
		})
	})
}

// makeNewSecrets creates a standard key, a managed key, and a key in the token.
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
	if !r.works {
		return nil
	}
	r.heldBlobs, r.oldToken = append(r.heldBlobs, r.token.blob), r.token
	return r.token.login(ctx, ck.CKR_OK, ck.NormalUser, r.pin, &r.oldLogin)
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

// searchFiles searches the remaining nodes, and every backup under the current master key.
func (r *round) searchFiles(ctx context.Context) error {
	scheduled, err := r.currentBackups(r.Path("backups"))
	for err == nil && len(scheduled) == 0 {
		select {
		case <-ctx.Done():
			return errors.New("no scheduled backup has the current master key")
		case <-time.After(100 * time.Millisecond):
		}
		scheduled, err = r.currentBackups(r.Path("backups"))
	}
	saved, failed := r.currentBackups(r.scratch)
	err = errors.Join(err, failed)
	disks := []string{r.dataDir(1), r.dataDir(editedNode), r.dataDir(recoveryNode)}
	pattern := r.unit.Status().Registers.CurrentPattern
	for _, place := range slices.Concat(disks, saved, scheduled) {
		_, found, failed := stolenfiles.FindBlobs(place, r.Instance, hex.EncodeToString(pattern[:]))
		if err = errors.Join(err, failed); (len(found) > 0) != r.works {
			err = errors.Join(err, fmt.Errorf("%s has such blobs in %d files %v", place, len(found), found))
		}
	}
	return err
}

// currentBackups returns the backups of the current epoch in a directory.
func (r *round) currentBackups(dir string) (current []string, err error) {
	all, err := filepath.Glob(filepath.Join(dir, "*.tumbler"))
	for _, path := range all {
		file, err := backup.Open(path)
		if err != nil {
			return nil, err
		}
		if file.Manifest.Epoch == r.view.CurrentEpoch() {
			current = append(current, path)
		}
		_ = file.Close() // it was only read
	}
	return current, err
}

func (r *round) useAPIKeys(ctx context.Context) (err error) {
	for _, secret := range r.oldAPIKeys {
		_, failed := checkPayload(r.readPayload(ctx, secret))
		err = errors.Join(err, r.judge(failed, "no API key"))
	}
	return err
}

// web returns the token that the intruder knows, with the connection and API key of this round.
func (r *round) web() *attackedToken {
	old := r.oldToken
	old.conn, old.bearer = r.token.conn, r.token.bearer
	return &old
}

func (r *round) usePINs(ctx context.Context) error {
	want := r.code(ck.CKR_TOKEN_NOT_PRESENT)
	return errors.Join(r.web().login(ctx, want, ck.NormalUser, attackedPIN, new(wire.Session)),
		r.web().login(ctx, want, ck.SecurityOfficer, attackedPIN, new(wire.Session)))
}

// useTicket returns an attempt with the ticket of a login from before the rotation.
func (r *round) useTicket(refusal ck.Code) func(context.Context) error {
	return func(ctx context.Context) error {
		return r.web().encrypt(ctx, r.code(refusal), ck.Reference(r.oldToken.object, r.oldLogin.Ticket))
	}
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
