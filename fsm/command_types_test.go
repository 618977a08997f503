package fsm

import (
	"reflect"
	"testing"
)

// TestEveryCommandIsDescribed fails if the row of a command leaves a decision open, or if the row
// and the methods of the command disagree.
func TestEveryCommandIsDescribed(t *testing.T) {
	for number, row := range commandTypes {
		if row.command == nil {
			continue
		}
		for _, problem := range problemsOf(row) {
			t.Errorf("command %d, %T: %s", number, row.command, problem)
		}
	}
}

func problemsOf(row commandType) (problems []string) {
	c := row.command
	for problem, found := range map[string]bool{
		"set level: which feature level does it need?": row.level == 0 || row.level > FeatureLevel,
		"set from: may only the leader propose it?":    row.from == 0,
		"set check: has it signatures, or a time?":     row.check == 0,
		"set disk: does a nearly full disk reject it?": row.disk == 0,
		"set sites: may a takeover lose it?":           row.sites == 0,
		"isChange needs aChange":                       implements[partialChange](c) && row.sites != aChange,
		"set audit: does the audit log name its keys?": row.audit == 0,
		"noCheck excludes other checks":                row.check&noCheck != 0 && row.check != noCheck,
		"leaderOnly needs noCheck":                     row.from == leaderOnly && row.needsVerification(),
		"the leader verifies no signature in a group":  row.canGroup && row.check&signatures != 0,
		"the leader checks no proposer in a group":     row.canGroup && row.from == leaderOnly,
		"rejectFollower needs leaderOnly":              implements[followerRejecter](c) && row.from != leaderOnly,
		"takesDiskSpace needs freeDisk":                implements[spaceTaker](c) && row.disk != freeDisk,
		"changedKeys and keyIDs need each other":       implements[keyChanger](c) != (row.audit == keyIDs),
		"a check of the time needs proposedAt":         row.check&(timeIsNear|timeNotAhead) != 0 && !implements[timedCommand](c),
		"key material needs materialCommand's methods": hasMaterial(reflect.TypeOf(c)) && !implements[materialCommand](c),
	} {
		if found {
			problems = append(problems, problem)
		}
	}
	return problems
}

func implements[T any](c Command) bool {
	_, ok := c.(T)
	return ok
}

// hasMaterial reports whether a value of the type can contain encrypted key material.
func hasMaterial(t reflect.Type) bool {
	switch t.Kind() {
	case reflect.Pointer, reflect.Slice:
		return hasMaterial(t.Elem())
	case reflect.Struct:
		for field := range t.Fields() {
			if field.Name == "Blobs" || hasMaterial(field.Type) {
				return true
			}
		}
	}
	return false
}

// addBlobs puts a blob under the master key p into each Material that v can contain.
func addBlobs(v reflect.Value, p Pattern) {
	switch t := v.Type(); {
	case t == reflect.TypeFor[Material]():
		v.Set(reflect.ValueOf(Material{Blobs: []PatternBlob{{Pattern: p}}}))
	case !hasMaterial(t):
	case t.Kind() == reflect.Pointer:
		v.Set(reflect.New(t.Elem()))
		addBlobs(v.Elem(), p)
	case t.Kind() == reflect.Slice:
		v.Set(reflect.MakeSlice(t, 1, 1))
		addBlobs(v.Index(0), p)
	default:
		for i := range t.NumField() {
			addBlobs(v.Field(i), p)
		}
	}
}

func TestEveryCommandWithAnOldBlobRepeatsTheCleanup(t *testing.T) {
	for _, row := range commandTypes {
		if row.command == nil || !hasMaterial(reflect.TypeOf(row.command)) {
			continue
		}
		v := reflect.New(reflect.TypeOf(row.command)).Elem()
		addBlobs(v, Pattern{1})
		c := v.Interface().(Command)
		if bulk, ok := c.(*CreateKeys); ok { // it names the master keys once for all blobs
			bulk.Patterns = []Pattern{{1}}
		}
		if isLateWrite(c, &Cluster{Pattern: Pattern{1}}) || !isLateWrite(c, &Cluster{Pattern: Pattern{2}}) {
			t.Errorf("%T does not tell an old blob from a current one", c)
		}
	}
}

// undescribed is a command that has key material, and no method but apply.
type undescribed struct{ Keys []*CreateKey }

func (*undescribed) apply(*tx) error { return nil }

func TestAnUndescribedCommandIsFound(t *testing.T) {
	if problems := problemsOf(commandType{command: &undescribed{}}); len(problems) != 7 {
		t.Errorf("six columns and the methods for key material are missing, but the problems are %q", problems)
	}
}

func TestOnANearlyFullDiskNoObjectGrowsButPINsAreCounted(t *testing.T) {
	for kind, want := range map[RecordKind]bool{KindObject: true, KindToken: false} {
		if got := TakesDiskSpace(&ChangeVaults{Put: []VaultRecord{{Kind: kind, Revision: 2}}}); got != want {
			t.Errorf("a change of a record of the kind %d: %v, want %v", kind, got, want)
		}
	}
	if TakesDiskSpace(&ChangeVaults{Put: []VaultRecord{{Kind: KindSubkey, Revision: 1}}}) {
		t.Error("the EP11 subkey cannot be stored")
	}
}
