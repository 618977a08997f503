package fsm

import (
	"bytes"
	"encoding/hex"
	"errors"
	"reflect"
	"testing"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"
)

type sample struct {
	checksum string // the last 8 bytes of the encoded command, in hex. Once a release has the command, never change its checksum
	command  Command
}

// sampleCommands returns a command of each type, by number, with every field set.
func sampleCommands() []sample {
	id, digest, pattern := ID{1, 2, 3}, Digest{4, 5}, Pattern{6, 7}
	material := Material{Order: digest, Blobs: []PatternBlob{{Pattern: pattern, Blob: []byte{8}}, {Pattern: Pattern{9}, Blob: []byte{10}}}}
	metadata := KeyMetadata{
		Name: "n", Description: "d", KeyRing: "r", Aliases: []string{"a"}, Tags: []string{"t"}, Extractable: true, Expires: 11, Extra: []byte{12},
	}
	apikey := APIKeyRecord{
		ID: id, Name: "n", Hash: digest, Created: Change{At: 13, By: "b"},
		Grants: []Grant{{Role: "Manager", KeyRing: "r", Expires: 12}, {Role: "Reader", Key: id}},
	}
	change := Change{At: 71, By: "c"}
	policy := Policy{Enabled: true, Created: change, Updated: change}
	policies := KeyPolicies{Rotation: RotationPolicy{policy, 3}, DualAuthDelete: policy}
	return []sample{
		{"20fdb97c21e0f14c", &Bootstrap{Cluster: id, Incarnation: 1, Instance: ID{2}, FeatureLevel: 1, APIKey: &apikey}},
		{"9bd03c6c0db8e68d", &RegisterUnit{Number: 1, Identity: Identity{15}, Role: RoleRecovery, Location: "l", APIAddress: "a:1", Report: []byte{16}}},
		{"13fa558ef9f32cae", &SubmitOrder{Order: []byte{19}, At: 20, LowDiskUnits: []uint32{21}}},
		{"335962a8173bee06", &SubmitStatement{Statement: []byte{22}, Envelopes: [][]byte{{23}}, At: 24}},
		{"8751a402de76a2ee", &SubmitApproval{Order: digest, Approval: []byte{25}, At: 26}},
		{"115d27473d6c6c4d", &AssignPartitions{
			Order: digest, Assignments: []Assignment{{Partition: 1, Lease: 2, Owner: 3, Verifier: 4, Reset: true}}, Unreachable: []uint32{5}, At: 27,
		}},
		{"c291ea2f688c2cfc", &PutBatch{
			Order: digest, Partition: 1, Pass: 2, Lease: 3, From: 4, To: 5, Table: digest, Size: 6, Count: 7, Counts: Counts{1, 2, 4}, At: 8,
		}},
		{"88c21b3217ce98b0", &FenceUnit{Order: digest, Unit: 28, At: 29}},
		{"b3bedc7acfd370d0", &RepairBlob{Key: id, Version: 1, Epoch: 2, Number: 3, Blob: []byte{30}, At: 31}},
		{"72fe32cf38811a76", &CreateKey{
			Key: id, Class: ClassKMS, Metadata: metadata, State: KeyActive, Material: material, Imported: true, By: "b", At: 31,
			APIKeyDigests: []Digest{digest}, OtherIDs: []ID{{2}},
		}},
		{"0e0ae5309db1b2dd", &AddKeyVersion{Key: id, ExpectedRevision: 1, Version: ID{2}, Material: material, Imported: true, Replaces: 3, By: "b", At: 32}},
		{"f21c3d4bac32110f", &CreateKeys{
			Order: digest, Patterns: []Pattern{{42}}, Class: ClassKMS, Keys: []BulkKey{{Key: id, Metadata: metadata, Blobs: [][]byte{{43}}, Imported: true}},
			By: "b", At: 44, OtherIDs: []ID{{2}},
		}},
		{"417bfd1e748efd0f", &DeleteKey{Key: id, ExpectedRevision: 1, By: "b", At: 34}},
		{"5b110a99bcd1f691", &RestoreKey{Key: id, ExpectedRevision: 1, By: "b", At: 35}},
		{"b17eeb16b7517b39", &PurgeKey{Key: id, ExpectedRevision: 1, By: "b", At: 36}},
		{"702f2d41e5ad68ec", &SweepPurged{Limit: 37}},
		{"0d951f887aed61a7", &CreateAPIKey{APIKey: apikey, Replaces: ID{2}}},
		{"cda19339ce25e481", &DeleteAPIKey{ID: id, By: "b"}},
		{"794706c48c8ef4ac", &CreateToken{Token: TokenRecord{ID: id, Hash: digest, Unit: 1, Expires: 38, Created: Change{At: 39, By: "b"}}}},
		{"10e048abfce1f12d", &UseToken{ID: id, Hash: digest, Unit: 1, At: 40}},
		{"dda98a076226a75a", &RevokeToken{ID: id}},
		{"26026ff0eb4e9b88", &DigestState{}},
		{"16b3d301d0763703", &RaiseFeatureLevel{Level: 1}},
		{"203d33d1d275e627", &RemoveUnit{Number: 41}},
		{"eab9ebda39c53ccd", &SetThrottle{Order: digest, Paused: new(bool), Rate: new(uint64), By: "b", At: 42}},

		{"9a95984d433b820f", &ClearCurrent{Approval: []byte{51}}},
		{"ddca9a6fe06b7834", &DiscardForgedStatement{Number: 45, Identity: Identity{46}, ProofDigest: digest, Report: []byte{47}}},
		{"eec3fa7455279b24", &Group{Commands: []GroupedCommand{
			{&DeleteKey{Key: id, ExpectedRevision: 1, By: "b", At: 49}}, {&RestoreKey{Key: id, ExpectedRevision: 2, By: "b", At: 50}},
		}}},
		{"6160e3d1116ef95e", &SetUnitDown{Unit: 52, Down: true, At: 53}},
		{"a4e026ccbfd2dff9", &ReportStall{Order: digest, Stall: Stall{Cause: "c", Units: []uint32{1}, By: "b"}, Progress: 2, Expected: true, At: 3}},
		{"163530d0e8d9774c", &NoteSetting{Setting: NodeSetting{ID: SettingID{1, "n"}, Role: RoleRecovery, Enrolled: 2, Values: []string{"k=v"}}, Replaces: 3}},
		{"664a488c7a0638b9", &AcceptGaps{Forget: []SettingID{{1, "n"}}, StandingOrder: digest, OneDisk: Identity{2}}},
		{"3e51af2f8d8a75d7", &DismissNotifications{Numbers: []uint64{54}, Through: 55}},
		{"f9382bf5f4a65229", &AdvanceWebhook{Webhook: id, Taken: 56, At: 57}},
		{"4d0392a801a916d0", &StartStandingRotation{At: 1}},
		{"d56ed2e43e8a3069", &CancelStandingRotation{Order: Digest{1}, At: 2}},
		{"8c60215cf4de09d8", &ExpireStandingOrder{At: 1}},
		{"53a2a75e1fe15b6c", &AnnounceExpiry{Unit: 58, OfCA: true, Expires: 59, At: 60}},
		{"b92bb86f59d5fbd5", &StartCleanup{At: 1}},
		{"18f7c233ff83fa26", &FinishCleanup{Index: 1, At: 2}},
		{"dd0f42799ba260f7", &CountEncryptions{Counts: []EncryptionCount{{Key: id, Version: 1, Messages: 2}}, At: 3}},
		{"67b5c50d22326ba3", &UpdateKey{Key: id, MinVersion: 2}},
		{"ff686b9f96198199", &UpdateKey{Key: id, Registered: &RegistrationChange{
			RegistrationTotals{RegistrationTally{2, digest}, RegistrationTally{1, digest}}, RecordRevision{id, 3}, &VaultRecord{ID: id},
		}}},
		{"bd08d845be96ae35", &UpdateKey{
			Key: id, ExpectedRevision: 1, By: "b", At: 61, Tag: AuthTag{62}, Request: 63, State: KeySuspended, KeyRing: "r", AddAlias: "a", RemoveAlias: "b",
			Policies: &policies, Authorization: &DeletionAuthorization{APIKey: id, Person: "p", Expires: 64}, Unregister: "u", Sync: true,
			Register: &Registration{Resource: "r", Description: "d", Metadata: "m", PreventKeyDeletion: true, Version: id, Created: change, Updated: change},
		}},
		{"e3ad7bb183c8190d", &UpdateInstance{
			Settings: InstanceSettings{
				Revision: 1, KeyRings: []KeyRing{{Name: "r", Created: change}}, RecentChanges: []Change{change}, Tag: AuthTag{65},
				ImportToken: ImportToken{Key: id, Nonce: []byte{66}, Created: 67, Expires: 68, MaxRetrievals: 2, Retrievals: 1},
				Policies: InstancePolicies{
					policies, NetworkPolicy{policy, true}, AddressPolicy{policy, []string{"n"}}, AccessPolicy{policy, KeyAccess{true, false, true, false, true}}, policy, MechanismPolicy{}, Policy{}, Policy{},
				},
			},
			TokenKey: &CreateKey{Key: id, Class: ClassSystem, Material: material, InstanceRevision: 69}, MovedKeys: []UpdateKey{{Key: id}}, By: "b", At: 70,
		}},
		{"90e863af51dfb1b8", &ChangeVaults{
			Put:    []VaultRecord{{ID: id, Kind: KindTemplate, Vault: ID{2}, Name: "n", Uses: []ID{{3}}, Due: 72, Revision: 1, Body: []byte{73}, Tag: AuthTag{74}}},
			Delete: []RecordRevision{{id, 75}}, Expect: []RecordRevision{{id, 76}}, Keys: []*CreateKey{{Key: id, Material: material}}, By: "b", At: 77,
		}},
		{"15b62f40b97fb0d6", &ReplaceOwnKey{Key: id, Version: 78, Material: material, At: 79}},
		{"d97e29fcb5f0821e", &RemoveOwnVersions{Key: id, Below: 80}},
		{"37d21d46803bc73f", &NoteBackup{Index: 180}},
		{"046481fa544340f3", &Retag{RecordKey: 81, After: RecordRef{82}, Until: RecordRef{83}, Tags: []NewTag{{Digest{84}, AuthTag{85}}}}},
		{"6f9fedba0f4d2092", &RevokeCertificate{Revocation: []byte{170}, Known: 171, By: "b", At: 172}},
		{"909991ad4c2891d5", &FinishReplacement{Order: Digest{86}, At: 87}},
		{"5415f4df243ca945", &PutSignIn{Replaces: id, Record: SignInRecord{
			Name: "n", Serial: ID{88}, Created: change, Tag: AuthTag{89}, Issuer: &Issuer{ClientCA: "c", URL: "u", Keys: "k", KeysURL: "l", ServerCA: "s"},
			Rule: &SignInRule{Issuer: "i", Subject: "s", Audience: "a", Claims: map[string]string{"b": "1", "a": "2"}, APIKey: id},
		}}},
		{"d01e94f2b97afa8c", &DeleteSignIn{ID: id, Serial: ID{90}, By: "b"}},
		{"f1faa886ee6abc20", &NoteBearerToken{By: "b", Token: KnownToken{APIKey: id, ID: ID{91}, Expires: 92, Revoked: true, At: 93, Person: "p", Address: "a", Index: 94}}},
		{"0c6aed6ea138832e", &RevokeBearerTokens{APIKey: id, By: "b"}},
		{"752570d027937354", &NoteAPIKeyUses{Uses: []APIKeyUse{{APIKey: id, At: 95}}, At: 96}},
		{"220f995edcea216f", &TrimKey{Key: id, ExpectedRevision: 97, Below: 2, By: "b", At: 98, Tag: AuthTag{99}, Request: 100}},
		{"815f078a00b9a2a7", &CreateKeyWithVersions{
			Key: id, Metadata: metadata, MinVersion: 2, Versions: []ImportedVersion{{Number: 2, Created: 101, Material: material}},
			By: "b", At: 102, Tag: AuthTag{103}, Request: 104, InstanceRevision: 105,
		}},
		{"72be6e7213029dd4", &RenewBearerToken{APIKey: id, Token: ID{106}, Limit: 107, Renewal: Renewal{Until: 108, MAC: digest}, At: 109}},
		{"dcc753df9f7dc9f4", &CopyKey{
			Create: CreateKey{Key: id, Class: ClassKMS, Metadata: metadata, State: KeySuspended, Material: material, By: "b", At: 110, Tag: AuthTag{111}},
			From:   ID{112}, Registrations: []Registration{{Resource: "r", PreventKeyDeletion: true}},
		}},
		{"6214d25e60b901d2", &SetBridge{Instance: id, KEK: &CreateKey{Key: ID{113}, Class: ClassSystem, Material: material}, Sealed: []byte{114}, By: "b", At: 116}},
		{"0b6b00da121edf29", &RememberDataKey{DataKey: DataKey{Key: id, Hash: digest, Version: ID{117}, Sealed: []byte{118}}, ExpectedRevision: 119, Source: FromList, By: "b", At: 120}},
		{"7aa54fd6dc927739", &CountBridgeFailures{Keys: []BridgeFailures{{Key: id, Failed: Tally{121, 122}}}}},
		{"002fddec686958e6", &SetDataKeyLimit{Limit: 115, By: "b"}},
		{"0a42cffc336cbb38", &TakeKey{
			Find:     Find{ID: id, Key: &Key{ID: id}, Version: &KeyVersion{Number: 2}, Record: &VaultRecord{ID: id}, DataKey: &DataKey{Key: id}, Material: []Material{{ID: id}}},
			Position: IntakePosition{digest, 123}, Previous: Digest{124}, ExpectedRevision: 125, InstanceRevision: 126, Tag: AuthTag{127}, At: 128,
		}},
		{"fc880b86f33f7e6f", &PutProposal{Messages: [][]byte{{129}}, Administrators: []byte{130}, At: 131, By: "b"}},
		{"d8aea063a3d4d2ec", &EndProposal{ID: digest, At: 132, By: "b", Submitted: true, OnlyIfDue: true}},
		{"93c4a2aec7549ad9", &NoteProposal{ID: digest, Problem: "p"}},
		{"e377376977c5cba8", &SetSitePolicy{Policy: SitePolicy{Leader: "a", SecondSite: SecondSiteRequired}, At: 133}},
		{"79449f3cb336af79", &NoteSiteLink{Down: true, Confirmed: SitePosition{134, 135, 136}, At: 137}},
		{"91280344094253b9", &BuildIndexes{Limit: 138}},
	}
}

// TestCommandEncodingIsStable: if a command were encoded in another way, a node could not read the
// log of its own cluster after an upgrade.
func TestCommandEncodingIsStable(t *testing.T) {
	request := RequestID{7: 42, 23: 43}
	types := map[uint8]bool{}
	for _, s := range sampleCommands() {
		data, err := Encode(s.command, request)
		if err != nil {
			t.Fatal(err)
		}
		if sum := checksumOf(data); hex.EncodeToString(sum[:]) != s.checksum {
			t.Errorf("%T has the checksum %x, not %s", s.command, sum, s.checksum)
		}
		again, decoded, err := Decode(data)
		if err != nil || !reflect.DeepEqual(again, s.command) || decoded != request {
			t.Errorf("%T is decoded as %+v, %v", s.command, again, err)
		}
		number := CommandNumber(s.command)
		if types[number] = true; NeedsVerification(data) != commandTypes[number].needsVerification() {
			t.Errorf("NeedsVerification is wrong for %T", s.command)
		}
	}
	for number, c := range commandTypes {
		if c.command != nil && !types[uint8(number)] {
			t.Errorf("there is no sample of command %d, %T", number, c.command)
		}
	}
	const first = "8501155818000000000000002a0000000000000000000000000000002b53a101500102030000000000000000000000000048dda98a076226a75a"
	if data, err := Encode(&RevokeToken{ID: ID{1, 2, 3}}, request); err != nil || hex.EncodeToString(data) != first {
		t.Errorf("a command is encoded as %x, %v", data, err)
	}
}

// FuzzDecode checks that Decode accepts only canonical encodings. With number 0, data is a whole
// encoded command. Otherwise data is the payload of the command with that number.
func FuzzDecode(f *testing.F) {
	for _, s := range sampleCommands() {
		data, err := Encode(s.command, RequestID{1})
		payload, payloadErr := encMode.Marshal(s.command)
		if err := errors.Join(err, payloadErr); err != nil {
			f.Fatal(err)
		}
		f.Add(byte(0), data)
		f.Add(CommandNumber(s.command), payload)
	}
	f.Fuzz(func(t *testing.T, number byte, data []byte) {
		if number != 0 {
			c := logCommand{Format: logCommandFormat, Number: number, Request: make([]byte, len(RequestID{})), Payload: data}
			c.Checksum = c.sum()
			data = must(encMode.Marshal(&c))
		}
		c, request, err := Decode(data)
		if err != nil {
			if !errors.Is(err, ErrUndecodable) {
				t.Fatal(err)
			}
			return
		}
		again, err := Encode(c, request)
		if err != nil || !bytes.Equal(again, data) {
			t.Fatalf("Decode accepts %x, which Encode encodes as %x, %v", data, again, err)
		}
	})
}

func TestDecodeDetectsEveryChangedByte(t *testing.T) {
	data, err := Encode(sampleCommands()[9].command, RequestID{1})
	if err != nil {
		t.Fatal(err)
	}
	for i := range data {
		changed := bytes.Clone(data)
		changed[i] ^= 0x20
		if _, _, err := Decode(changed); !errors.Is(err, ErrUndecodable) {
			t.Errorf("with byte %d changed: %v", i, err)
		}
		if _, _, err := Decode(data[:i]); !errors.Is(err, ErrUndecodable) {
			t.Errorf("with only the first %d bytes: %v", i, err)
		}
	}
}

// TestUndecodableEntryStopsTheNode: if a node cannot apply a log entry, it must not apply later
// ones either.
func TestUndecodableEntryStopsTheNode(t *testing.T) {
	var fatalErrors []error
	store, err := Open(Config{Dir: t.TempDir(), OnFatal: func(err error) { fatalErrors = append(fatalErrors, err) }})
	if err != nil {
		t.Fatal(err)
	}
	defer store.Close()
	good, err := Encode(sampleCommands()[0].command, RequestID{1})
	if err != nil {
		t.Fatal(err)
	}
	entries := []*raft.Log{
		{Index: 1, Type: raft.LogCommand, Data: []byte("a command of a later release")},
		{Index: 2, Type: raft.LogCommand, Data: good},
	}
	for i, answer := range store.ApplyBatch(entries) {
		if err, ok := answer.(error); !ok || !errors.Is(err, ErrUndecodable) || !errors.Is(err, ErrStopped) {
			t.Errorf("entry %d: %v", i+1, answer)
		}
	}
	if answer := store.Apply(entries[1]); !errors.Is(answer.(error), ErrStopped) {
		t.Errorf("after the store has stopped: %v", answer)
	}
	if len(fatalErrors) != 1 || !errors.Is(fatalErrors[0], ErrUndecodable) || store.AppliedIndex() != 0 {
		t.Errorf("OnFatal was called with %v, the applied index is %d", fatalErrors, store.AppliedIndex())
	}
}

func TestCommandErrorsSurviveEncoding(t *testing.T) {
	for code, text := range errorTexts {
		answer, err := EncodeCommandError((&CommandError{Code: code}).with("because"))
		if err != nil {
			t.Fatal(err)
		}
		if _, err := DecodeResult(answer); !errors.Is(err, &CommandError{Code: code}) || err.Error() != text+": because" {
			t.Errorf("%d: %v", code, err)
		}
	}
}

// FuzzDecodeResult: the result comes from another node, so DecodeResult must cope with any bytes.
func FuzzDecodeResult(f *testing.F) {
	for _, r := range []Result{
		{Index: 7, BlobNumber: 8, Revision: 9, Count: 10, Cursor: 11, GroupResults: []Result{{Index: 7, BlobNumber: 12}}},
		ErrMasterKeyChanged.with("2 blobs").result(3),
	} {
		f.Add(must(encMode.Marshal(r)))
	}
	f.Fuzz(func(t *testing.T, answer []byte) {
		r, err := DecodeResult(answer)
		var rejection *CommandError
		if err != nil && !errors.As(err, &rejection) {
			return
		}
		again, failed := encMode.Marshal(r)
		if failed != nil {
			t.Fatal(failed)
		}
		if s, err := DecodeResult(again); !reflect.DeepEqual(s, r) || (err == nil) != (rejection == nil) {
			t.Fatalf("%+v is encoded and decoded as %+v, %v", r, s, err)
		}
	})
}

// TestFeatureLevel: a command of a newer release is rejected until the level of the cluster is
// raised. When the level is raised, a node of an older release stops, and cannot start again.
func TestFeatureLevel(t *testing.T) {
	setThrottle := &commandTypes[CommandNumber(&SetThrottle{})]
	setThrottle.level = FeatureLevel + 1
	defer func() { setThrottle.level = 1 }()
	older := newTestStore(t)
	older.expect(ErrFeatureLevel, &SetThrottle{})
	raise := must(Encode(&RaiseFeatureLevel{Level: FeatureLevel + 1}, RequestID{}))
	answer := older.store.Apply(&raft.Log{Index: older.index + 1, Type: raft.LogCommand, Data: raise})
	if err, _ := answer.(error); !errors.Is(err, ErrNewerCluster) || !errors.Is(err, ErrStopped) {
		t.Errorf("a node of an older release goes on: %v", err)
	}

	newer := newTestStore(t)
	newer.store.config.FeatureLevel = FeatureLevel + 1
	newer.expect(ErrFeatureLevel, &SetThrottle{})
	newer.expect(nil, &RaiseFeatureLevel{Level: FeatureLevel + 1})
	newer.expect(ErrOrderUnknown, &SetThrottle{})
	newer.expect(ErrFeatureLevel, &RaiseFeatureLevel{Level: FeatureLevel})
	if err := errors.Join(newer.store.Flush(), newer.store.Close()); err != nil {
		t.Fatal(err)
	}
	if store, err := Open(Config{Dir: newer.store.config.Dir}); !errors.Is(err, ErrNewerCluster) {
		t.Errorf("a node of an older release opens the store: %v, %v", store, err)
	}
}

// TestNewerClusterRecordIsNotUndecodable: a newer release may add a field to the record that has
// the feature level.
func TestNewerClusterRecordIsNotUndecodable(t *testing.T) {
	db := must(pebble.Open("", &pebble.Options{FS: vfs.NewMem()}))
	defer db.Close()
	store := &Store{config: Config{FeatureLevel: FeatureLevel}}
	for level, want := range map[uint32]error{FeatureLevel: ErrUndecodable, FeatureLevel + 1: ErrNewerCluster} {
		record := must(encMode.Marshal(map[int]any{4: level, 999: "a new field"}))
		if err := db.Set(keyCluster, record, nil); err != nil {
			t.Fatal(err)
		}
		if _, err := store.loadControl(db); !errors.Is(err, want) {
			t.Errorf("level %d: got %v, want %v", level, err, want)
		}
	}
}
