package formats_test

import (
	"cmp"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// recordFile has the facts that are new at a feature level.
func recordFile(level uint32) string { return fmt.Sprintf("testdata/level-%d.txt", level) }

var digits = regexp.MustCompile(`\d+`)

// encodeRecord returns a line for each path, in an order that does not depend on the source.
func encodeRecord(facts []fact) string {
	order := map[string]string{}
	for _, f := range facts {
		order[f.path] = digits.ReplaceAllStringFunc(f.path, func(n string) string { return fmt.Sprintf("%020s", n) })
	}
	facts = slices.SortedFunc(slices.Values(facts), func(a, b fact) int {
		return cmp.Or(cmp.Compare(order[a.path], order[b.path]), cmp.Compare(a.shape, b.shape), cmp.Compare(a.goName, b.goName))
	})
	var text strings.Builder
	for _, f := range slices.CompactFunc(facts, func(a, b fact) bool { return a.String() == b.String() }) {
		text.WriteString(strings.TrimSuffix(f.String()+"  # "+f.goName, "  # ") + "\n")
	}
	return text.String()
}

func decodeRecord(text string) (facts []fact) {
	for line := range strings.Lines(text) {
		var f fact
		line, f.goName, _ = strings.Cut(strings.TrimSpace(line), "  # ")
		f.path, f.shape, _ = strings.Cut(line, " = ")
		facts = append(facts, f)
	}
	return facts
}

// isText reports whether a fact is a name of a file, a label or a key of the store.
func isText(f fact) bool {
	return f.shape == "" && strings.Contains(f.path, separator+`"`) && strings.Count(f.path, separator) == 1
}

// compare returns the facts of the source that the record lacks, and a message for each recorded
// fact that no longer holds. texts has every constant text of the source.
func compare(recorded, now []fact, texts map[string]bool) (added []fact, broken []string) {
	isRecorded, byPath, byName := map[string]bool{}, map[string][]fact{}, map[[2]string]fact{}
	for _, f := range now {
		byPath[f.path], byName[[2]string{f.parent(), f.goName}] = append(byPath[f.path], f), f
	}
	for _, was := range recorded {
		isRecorded[was.path] = true
		there := byPath[was.path]
		moved, hasName := byName[[2]string{was.parent(), was.goName}]
		switch changed := slices.IndexFunc(there, func(f fact) bool { return f.shape != was.shape }); {
		case isText(was): // it may reach its use in a way that the test cannot follow
			_, text, _ := strings.Cut(was.path, separator)
			if len(there) == 0 && (!texts[text] || hasName) { // with hasName, its constant has another text
				broken = append(broken, fmt.Sprintf("%s is gone", was))
			}
		case len(there) == 0:
			broken = append(broken, fmt.Sprintf("%s is gone", was))
		case changed >= 0:
			broken = append(broken, fmt.Sprintf("%s is now %s", was, there[changed].shape))
		case hasName && was.goName != "" && !slices.ContainsFunc(there, func(f fact) bool { return f.goName == was.goName }):
			broken = append(broken, fmt.Sprintf("%s has moved from %s to %s", was.goName, was.path, moved.path))
		}
	}
	for _, f := range now {
		if isRecorded[f.path] {
			continue
		}
		if added = append(added, f); f.isRequired && isRecorded[f.parent()] {
			broken = append(broken, fmt.Sprintf("%s (%s) is new, and is written even if it is empty. Give it the option omitzero "+
				"(in ASN.1 optional; a CBOR sequence cannot grow)", f, f.goName))
		}
	}
	return added, broken
}

var commandLine = regexp.MustCompile(`^command \d+$`)

// commandsWithoutLevel returns a message for each of these new commands that has another level.
func commandsWithoutLevel(added []fact, level uint32) (wrong []string) {
	for _, f := range added {
		if commandLine.MatchString(f.path) && !strings.HasSuffix(f.shape, fmt.Sprintf(fromLevel, level)) {
			wrong = append(wrong, fmt.Sprintf("%s (%s) is new: write `level: %d` in its row of commandTypes", f.path, f.goName, level))
		}
	}
	return wrong
}

func TestEveryKindOfChangeIsNoticed(t *testing.T) {
	const record = "file / \"lock\"  # node.lock\nkey = cbor object  # Key\nkey / 1 = uint8  # State\n" +
		"key / 1 / value 1  # Active\nkey / 1 / value 2  # Deleted\nkey / 2 = uint8  # Class\n"
	for name, c := range map[string]struct {
		replace       []string
		added, broken string
	}{
		"new Go names":      {replace: []string{"# Key", "# Record", "State", "Phase", "node.", "disk."}},
		"another type":      {[]string{"2 = uint8", "2 = string"}, "", "key / 2 = uint8 is now string"},
		"another number":    {[]string{"key / 2", "key / 3"}, "key / 3", "key / 2 = uint8 is gone"},
		"exchanged fields":  {[]string{"State", "Class", "Class", "State"}, "", "State has moved from key / 1 to key / 2"},
		"an inserted value": {[]string{"Deleted", "Paused\nkey / 1 / value 3  # Deleted"}, "value 3", "Deleted has moved"},
		"a new value":       {[]string{"Deleted", "Deleted\nkey / 1 / value 3  # Paused"}, "value 3", ""},
		"a required field":  {[]string{"Class", "Class\nkey / 3 = bool  # Required"}, "key / 3", "even if it is empty"},
		"another file":      {[]string{`"lock"`, `"pid"`}, `"pid"`, `"lock" is gone`},
	} {
		text := strings.NewReplacer(c.replace...).Replace(record)
		now := decodeRecord(text)
		now[len(now)-1].isRequired = strings.Contains(text, "Required")
		added, broken := compare(decodeRecord(record), now, map[string]bool{`"lock"`: true}) // another use may have the text
		for _, pair := range [][2]string{{encodeRecord(added), c.added}, {strings.Join(broken, "\n"), c.broken}} {
			if got, want := pair[0], pair[1]; !strings.Contains(got, want) || want == "" && got != "" {
				t.Errorf("%s: got %q, want %q", name, got, want)
			}
		}
	}
	for level, want := range map[uint32]int{1: 0, 2: 1} {
		if wrong := commandsWithoutLevel(decodeRecord("command 36 = cbor object, from level 1\n"), level); len(wrong) != want {
			t.Errorf("a new command of level 1 in the record of level %d: %q", level, wrong)
		}
	}
}
