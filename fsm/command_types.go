package fsm

import "reflect"

// commandTypes describes all commands. The index is the command's number in the log: once a release
// has the command, never change its number, and never give the number to another command.
//
// To add a command:
//
//   - Write a struct with a method apply. If it brings tags of records, embed TagVersion.
//   - Add its row with the next number. commandType explains the columns, and names the methods
//     that some values need. Write those methods beside apply.
//   - If it brings key material, implement materialCommand.
//   - If it has signatures, add its case to checkSignatures in package reconcile.
//   - Add a sample with every field set to sampleCommands (commands_test.go), and run
//     `go test ./tests/formats -update`.
//
// TestEveryCommandIsDescribed fails if a column or a method is missing.
var commandTypes = [...]commandType{
	1:  {command: &Bootstrap{}, level: 1, from: leaderOnly, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	2:  {command: &RegisterUnit{}, level: 1, from: anyNode, check: signatures, disk: anyDisk, sites: noChange, audit: noIDs},
	3:  {command: &SubmitOrder{}, level: 1, from: anyNode, check: signatures | timeIsNear, disk: anyDisk, sites: aChange, audit: noIDs},
	4:  {command: &SubmitStatement{}, level: 1, from: anyNode, check: signatures | timeNotAhead, disk: anyDisk, sites: noChange, audit: noIDs},
	5:  {command: &SubmitApproval{}, level: 1, from: anyNode, check: signatures | timeNotAhead, disk: anyDisk, sites: aChange, audit: noIDs},
	6:  {command: &AssignPartitions{}, level: 1, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	7:  {command: &PutBatch{}, level: 1, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	8:  {command: &FenceUnit{}, level: 1, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	9:  {command: &RepairBlob{}, level: 1, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	10: {command: &CreateKey{}, level: 1, from: anyNode, check: noCheck, disk: freeDisk, sites: aChange, audit: keyIDs, canGroup: true},
	11: {command: &AddKeyVersion{}, level: 1, from: anyNode, check: noCheck, disk: freeDisk, sites: aChange, audit: keyIDs, canGroup: true},
	12: {command: &CreateKeys{}, level: 1, from: anyNode, check: noCheck, disk: freeDisk, sites: aChange, audit: keyIDs, slow: true},
	13: {command: &DeleteKey{}, level: 1, from: anyNode, check: timeIsNear, disk: anyDisk, sites: aChange, audit: keyIDs, canGroup: true},
	14: {command: &RestoreKey{}, level: 1, from: anyNode, check: timeIsNear, disk: anyDisk, sites: aChange, audit: keyIDs, canGroup: true},
	15: {command: &PurgeKey{}, level: 1, from: anyNode, check: timeIsNear, disk: anyDisk, sites: aChange, audit: keyIDs, canGroup: true},
	16: {command: &SweepPurged{}, level: 1, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	17: {command: &CreateAPIKey{}, level: 1, from: anyNode, check: noCheck, disk: anyDisk, sites: aChange, audit: keyIDs},
	18: {command: &DeleteAPIKey{}, level: 1, from: anyNode, check: noCheck, disk: anyDisk, sites: aChange, audit: keyIDs},
	19: {command: &CreateToken{}, level: 1, from: anyNode, check: timeIsNear, disk: anyDisk, sites: noChange, audit: noIDs},
	20: {command: &UseToken{}, level: 1, from: anyNode, check: timeIsNear, disk: anyDisk, sites: noChange, audit: noIDs},
	21: {command: &RevokeToken{}, level: 1, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	22: {command: &DigestState{}, level: 1, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	23: {command: &RaiseFeatureLevel{}, level: 1, from: leaderOnly, check: noCheck, disk: anyDisk, sites: aChange, audit: noIDs},
	24: {command: &RemoveUnit{}, level: 1, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	25: {command: &SetThrottle{}, level: 1, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	26: {command: &ClearCurrent{}, level: 1, from: anyNode, check: signatures, disk: anyDisk, sites: aChange, audit: noIDs},
	27: {command: &DiscardForgedStatement{}, level: 1, from: anyNode, check: signatures, disk: anyDisk, sites: noChange, audit: noIDs},
	28: {command: &Group{}, level: 1, from: anyNode, check: timesInGroup, disk: anyDisk, sites: aChange, audit: noIDs},
	29: {command: &SetUnitDown{}, level: 1, from: leaderOnly, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	30: {command: &DismissNotifications{}, level: 1, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	31: {command: &AdvanceWebhook{}, level: 1, from: leaderOnly, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	32: {command: &AnnounceExpiry{}, level: 1, from: leaderOnly, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	33: {command: &UpdateKey{}, level: 1, from: anyNode, check: timeIsNear, disk: freeDisk, sites: aChange, audit: keyIDs, canGroup: true},
	34: {command: &UpdateInstance{}, level: 1, from: anyNode, check: timeIsNear, disk: anyDisk, sites: aChange, audit: keyIDs},
	35: {command: &ChangeVaults{}, level: 1, from: anyNode, check: timeIsNear, disk: freeDisk, sites: aChange, audit: noIDs, canGroup: true},
	36: {command: &ReplaceOwnKey{}, level: 2, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	37: {command: &RemoveOwnVersions{}, level: 2, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	38: {command: &StartCleanup{}, level: 2, from: leaderOnly, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	39: {command: &FinishCleanup{}, level: 2, from: leaderOnly, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	40: {command: &StartStandingRotation{}, level: 2, from: leaderOnly, check: noCheck, disk: anyDisk, sites: aChange, audit: noIDs},
	41: {command: &CancelStandingRotation{}, level: 2, from: leaderOnly, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	42: {command: &ExpireStandingOrder{}, level: 2, from: leaderOnly, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	43: {command: &ReportStall{}, level: 2, from: leaderOnly, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	44: {command: &CountEncryptions{}, level: 2, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	45: {command: &NoteBackup{}, level: 2, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	46: {command: &Retag{}, level: 2, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	47: {command: &FinishReplacement{}, level: 2, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	48: {command: &RevokeCertificate{}, level: AccessLevel, from: anyNode, check: signatures | timeIsNear, disk: anyDisk, sites: aChange, audit: noIDs},
	49: {command: &PutSignIn{}, level: AccessLevel, from: anyNode, check: noCheck, disk: anyDisk, sites: aChange, audit: keyIDs},
	50: {command: &DeleteSignIn{}, level: AccessLevel, from: anyNode, check: noCheck, disk: anyDisk, sites: aChange, audit: keyIDs},
	51: {command: &NoteBearerToken{}, level: AccessLevel, from: anyNode, check: timeIsNear, disk: anyDisk, sites: aChange, audit: keyIDs},
	52: {command: &RevokeBearerTokens{}, level: AccessLevel, from: anyNode, check: noCheck, disk: anyDisk, sites: aChange, audit: keyIDs},
	53: {command: &NoteAPIKeyUses{}, level: AccessLevel, from: anyNode, check: timeIsNear, disk: anyDisk, sites: noChange, audit: noIDs},
	54: {command: &TrimKey{}, level: TransitLevel, from: anyNode, check: timeIsNear, disk: anyDisk, sites: aChange, audit: keyIDs},
	55: {command: &CreateKeyWithVersions{}, level: TransitLevel, from: anyNode, check: noCheck, disk: freeDisk, sites: aChange, audit: keyIDs, slow: true},
	56: {command: &RenewBearerToken{}, level: TransitLevel, from: anyNode, check: timeIsNear, disk: anyDisk, sites: noChange, audit: keyIDs},
	57: {command: &CopyKey{}, level: MigrationLevel, from: anyNode, check: noCheck, disk: freeDisk, sites: aChange, audit: keyIDs},
	58: {command: &SetBridge{}, level: MigrationLevel, from: anyNode, check: timeIsNear, disk: freeDisk, sites: aChange, audit: keyIDs},
	59: {command: &RememberDataKey{}, level: MigrationLevel, from: anyNode, check: timeIsNear, disk: freeDisk, sites: aChange, audit: keyIDs},
	60: {command: &CountBridgeFailures{}, level: MigrationLevel, from: anyNode, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	61: {command: &SetDataKeyLimit{}, level: MigrationLevel, from: anyNode, check: noCheck, disk: anyDisk, sites: aChange, audit: noIDs},
	62: {command: &TakeKey{}, level: IncrementLevel, from: anyNode, check: noCheck, disk: freeDisk, sites: aChange, audit: keyIDs},
	63: {command: &PutProposal{}, level: ProposalLevel, from: anyNode, check: signatures | timeIsNear, disk: anyDisk, sites: noChange, audit: noIDs},
	64: {command: &EndProposal{}, level: ProposalLevel, from: anyNode, check: timeIsNear, disk: anyDisk, sites: noChange, audit: noIDs},
	65: {command: &NoteProposal{}, level: ProposalLevel, from: leaderOnly, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	66: {command: &NoteSetting{}, level: ProposalLevel, from: leaderOnly, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	67: {command: &AcceptGaps{}, level: ProposalLevel, from: anyNode, check: noCheck, disk: anyDisk, sites: aChange, audit: noIDs},
	68: {command: &SetSitePolicy{}, level: SiteLevel, from: anyNode, check: timeNotAhead, disk: anyDisk, sites: noChange, audit: noIDs},
	69: {command: &NoteSiteLink{}, level: SiteLevel, from: leaderOnly, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs},
	70: {command: &BuildIndexes{}, level: IndexLevel, from: leaderOnly, check: noCheck, disk: anyDisk, sites: noChange, audit: noIDs, slow: true},
}

// commandType is a row of commandTypes. Every row must set all columns from command to audit.
type commandType struct {
	command Command
	// level is the lowest feature level of a cluster that can use the command. A new command needs
	// a level that no release has yet (see FeatureLevel): nodes of earlier releases would stop at
	// it. A command that gets a new field or value later implements extendedCommand.
	level uint32
	from  proposerRule
	check leaderChecks
	disk  diskRule
	sites siteRule
	audit auditRule

	canGroup bool // the command is small and changes one key, so it can be part of a Group
	slow     bool // the command takes long even in an idle cluster
}

// proposerRule says which nodes may propose a command.
type proposerRule uint8

const (
	anyNode    proposerRule = iota + 1
	leaderOnly              // needs noCheck. The command may implement followerRejecter
)

// leaderChecks is the set of checks that the leader makes before a command enters the log. A time
// needs a check if a wrong one does harm: that of a deletion decides when the key may be purged.
type leaderChecks uint8

const (
	noCheck      leaderChecks = 1 << iota
	signatures                // reconcile.ProposalVerifier rejects the command unless it can verify them
	timeIsNear                // the time must be near the cluster's. Needs timedCommand
	timeNotAhead              // see CheckedTime.MayBePast. Needs timedCommand
	timesInGroup              // each command of a Group gets its own check of the time
)

// diskRule says whether a program can cause a command while a disk is nearly full.
type diskRule uint8

const (
	anyDisk  diskRule = iota + 1
	freeDisk          // the command adds data. It may implement spaceTaker to make exceptions
)

// siteRule says whether a command is a change: something that a takeover by another site must not
// lose (rule 126). Never alter the rule of a released command, since all nodes must agree on it.
type siteRule uint8

const (
	// noChange is for a command that only observes, that the other site would repeat by itself, or
	// whose effect no restore keeps.
	noChange siteRule = iota + 1
	aChange           // the command may implement partialChange to make exceptions
)

// auditRule says what the audit log's entry names if a program has caused the command.
type auditRule uint8

const (
	noIDs  auditRule = iota + 1
	keyIDs           // the keys or API keys that it changes. Needs keyChanger
)

// The optional methods of a command.
type (
	extendedCommand interface {
		// levelOfContent returns the feature level that the fields and values of this very command
		// need, or 0. It counts if it is above the level in the row.
		levelOfContent() uint32
	}
	followerRejecter interface {
		// rejectFollower returns the error for a node that proposes the command and is not the
		// leader.
		rejectFollower(node uint32) *CommandError
	}
	timedCommand interface {
		// proposedAt returns the time that the proposer has put into the command.
		proposedAt() Time
	}
	spaceTaker interface {
		// takesDiskSpace reports whether a nearly full disk rejects this very command.
		takesDiskSpace() bool
	}
	partialChange interface {
		// isChange reports whether this very command is a change.
		isChange() bool
	}
	keyChanger interface {
		// changedKeys returns the ids of the keys or API keys that the command changes.
		changedKeys() []ID
	}
	blobCarrier interface {
		// hasOldBlobs reports whether the command has blobs under a master key that the cluster has
		// replaced. A clean-up must then remove the command from the log.
		hasOldBlobs(*Cluster) bool
	}
	materialCommand interface {
		timedCommand
		blobCarrier
		// foundKeys returns the key material that a rescue takes from the command. See KeysIn.
		foundKeys() []FoundKey
	}
)

var commandNumbers = func() map[reflect.Type]uint8 {
	numbers := map[reflect.Type]uint8{}
	for number, t := range commandTypes {
		if t.command != nil {
			numbers[reflect.TypeOf(t.command)] = uint8(number)
		}
	}
	return numbers
}()

// CommandNumber returns the number of the command's type in the log.
func CommandNumber(c Command) uint8 { return commandNumbers[reflect.TypeOf(c)] }

func typeOf(c Command) *commandType { return &commandTypes[CommandNumber(c)] }

// CanGroup reports whether the command can be part of a Group.
func CanGroup(c Command) bool {
	if change, ok := c.(*ChangeVaults); ok && !change.isSmall() {
		return false
	}
	return typeOf(c).canGroup
}

// newCommand returns an empty command of the type with that number, or nil if there is no such
// type.
func newCommand(number uint8) Command {
	if int(number) >= len(commandTypes) || commandTypes[number].command == nil {
		return nil
	}
	return reflect.New(reflect.TypeOf(commandTypes[number].command).Elem()).Interface().(Command)
}

// CheckFollowerMayPropose returns the error for a node that is not the leader, if only the leader
// may propose the command. Otherwise it returns nil.
func CheckFollowerMayPropose(c Command, node uint32) *CommandError {
	if typeOf(c).from != leaderOnly {
		return nil
	}
	if r, ok := c.(followerRejecter); ok {
		return r.rejectFollower(node)
	}
	return ErrInvalid.with("only the leader may propose this, and node %d is not the leader", node)
}

// needsVerification reports whether the leader checks such a command even if it is its own.
func (t *commandType) needsVerification() bool { return t.check&^noCheck != 0 }

// HasSignatures reports whether the leader must verify signatures in the command.
func HasSignatures(c Command) bool { return typeOf(c).check&signatures != 0 }

// CheckedTime is a time in a command that the leader must compare with the cluster's time.
type CheckedTime struct {
	At Time
	// MayBePast is set for a step of a rotation. The next interval of a standing order begins at
	// the latest such time, so only one in the future does harm.
	MayBePast bool
}

// CheckedTimes returns the times that the leader must check before the command enters the log.
func CheckedTimes(c Command) (times []CheckedTime) {
	switch check := typeOf(c).check; {
	case check&timesInGroup != 0:
		for _, grouped := range c.(*Group).Commands {
			times = append(times, CheckedTimes(grouped.Command)...)
		}
	case check&(timeIsNear|timeNotAhead) != 0:
		times = []CheckedTime{{c.(timedCommand).proposedAt(), check&timeNotAhead != 0}}
	}
	return times
}

// TakesDiskSpace reports whether a node must reject the command while a disk is nearly full.
func TakesDiskSpace(c Command) bool {
	taker, hasExceptions := c.(spaceTaker)
	return typeOf(c).disk == freeDisk && (!hasExceptions || taker.takesDiskSpace())
}

// IsChange reports whether a takeover by another site must not lose the command. See
// Sites.RefusesChanges.
func IsChange(c Command) bool {
	partial, hasExceptions := c.(partialChange)
	return typeOf(c).sites == aChange && (!hasExceptions || partial.isChange())
}

// ChangedKeys returns the ids of the keys or API keys that the audit log names for the command.
func ChangedKeys(c Command) []ID {
	if typeOf(c).audit != keyIDs {
		return nil
	}
	return c.(keyChanger).changedKeys()
}

// IsSlow reports whether the command takes long even in an idle cluster. Its latency says nothing
// about the load.
func IsSlow(c Command) bool { return typeOf(c).slow }
