package audit

import (
	"bytes"
	"compress/gzip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/cryptounit/order"
	"tumbler/internal/format/auditcopy"
)

// collect writes the log of a node with two files. It returns their paths, and the lines that
// syslog would store for each. Line 3 of each file needs several records.
func collect(t *testing.T, seed byte) (paths []string, records [2][]string) {
	dir, unit := t.TempDir(), newTestUnit(seed)
	for range 2 {
		l := openLog(t, dir, func(c *Config) { c.Unit, c.Node = unit, uint32(seed) })
		mustLogCall(t, l, `a key that imitates {"tumbler_audit":"`)
		c := l.Begin("keys.create", "", "")
		c.Caller = "an id"
		if err := c.Start(slices.Repeat([]string{"5bbe3e9b-83c1-4e6f-bd0c-2fa0f1473816"}, 250)...); err != nil {
			t.Fatal(err)
		}
		mustLogCall(t, l, "orders")
		closeLog(t, l)
	}
	paths, _ = Files(dir)
	for i, path := range paths {
		name, _, _ := auditcopy.ParseFileName(filepath.Base(path))
		text, _ := os.ReadFile(path)
		for line := range bytes.Lines(text) {
			auditcopy.NewEncoder(name, uint32(seed)).EachShort(nil, line[:len(line)-1], func(record []byte) {
				records[i] = append(records[i], "2026-12-17T21:25:53.12+00:00 host tumbler "+string(record)+"\n")
			})
		}
	}
	return paths, records
}

func TestVerifyChecksTheCopyOfACollector(t *testing.T) {
	originals, one := collect(t, 1)
	_, two := collect(t, 2)
	first, second := one[0], one[1]
	if len(first) != 6 {
		t.Fatalf("want 5 lines in 6 records, not %d", len(first))
	}
	all := slices.Concat(first, second)
	reversed := slices.Concat(all, two[0], two[1])
	slices.Reverse(reversed)
	changed := func(lines []string, from, to string) []string {
		return strings.SplitAfter(strings.ReplaceAll(strings.Join(lines, ""), from, to), "\n")
	}
	forged := func(line Line) []string { // line 2, without a signature
		text, err := (&logFile{codec: newCodec(), number: 1, lines: 1}).encode(&line, time.Now(), nil)
		if err != nil {
			t.Fatal(err)
		}
		name, _, _ := auditcopy.ParseFileName(filepath.Base(originals[0]))
		return []string{string(auditcopy.NewEncoder(name, 1).Append(nil, bytes.TrimSpace(text))) + "\n"}
	}
	for name, c := range map[string]struct {
		lines               []string
		more                []string // further paths
		problem             string
		both, open          bool   // the fingerprints of both nodes are given; the argument of Verify
		duplicates, skipped uint64 // of the first file of node 1
	}{
		"as sent":                  {lines: all},
		"two nodes, in any order":  {lines: reversed, both: true},
		"overlap":                  {lines: slices.Concat(first[:5], all[1:]), duplicates: 3},
		"other programs, and CRLF": {lines: changed(all, "\n", "\r\nsshd: a message\n")},
		"killed within a line":     {lines: slices.Concat(first[:1], []string{first[1][:150]}, all[1:])},
		"cut off, and sent again":  {lines: slices.Concat([]string{first[1][:150] + "\n"}, all)},
		"old messages are deleted": {lines: all[3:], skipped: 3},
		"a hole that a node fills": {lines: slices.Concat(first[:4], second), more: originals[:1], duplicates: 3},

		"all lines are invented":      {lines: forged(Line{Call: &Event{Action: "keys.delete"}}), open: true, problem: "no signature proves any"},
		"an invented end":             {lines: forged(Line{End: true}), problem: "it ends the file, but its signature is missing"},
		"a node is missing":           {lines: all, both: true, problem: "no file has a line of crypto unit " + newTestUnit(2).Identity().String()},
		"a line is missing":           {lines: slices.Concat(first[:4], all[5:]), problem: "lines 4 to 4 are missing"},
		"a part is missing":           {lines: slices.Concat(first[:3], all[4:]), problem: "lines 3 to 3 are missing"},
		"the end of a file":           {lines: slices.Concat(first[:5], second), problem: "the file has 4 lines, but the next file says"},
		"the beginning of a file":     {lines: slices.Concat(first, second[1:]), problem: "lines 1 to 1 are missing"},
		"the end of the log":          {lines: all[:len(all)-1], problem: "has no end"},
		"a line was changed":          {lines: changed(all, "orders", "others"), problem: "was changed"},
		"changed after the beginning": {lines: changed(first[4:], "orders", "others"), problem: "was changed"},
		"another line, same number":   {lines: slices.Concat(all, changed(first[4:5], "orders", "others")), problem: "again, but with other content"},
		"other than on the node":      {lines: changed(all, "orders", "others"), more: originals, problem: "again, but with other content"},
		"another node":                {lines: changed(all, `","node":1,`, `","node":7,`), problem: "name another file or node"},
		"another file":                {lines: changed(first, "-00000001", "-00000005"), problem: "name another file or node"},
		"written again as JSON":       {lines: changed(all, `,"entry":`, `, "entry": `), problem: "not in the form that nodes send"},
	} {
		path := filepath.Join(t.TempDir(), "syslog.2.gz")
		var packed bytes.Buffer
		w := gzip.NewWriter(&packed)
		_, _ = w.Write([]byte(strings.Join(c.lines, "")))
		w.Close()
		if err := os.WriteFile(path, packed.Bytes(), 0o600); err != nil {
			t.Fatal(err)
		}
		units := []order.Identity{newTestUnit(1).Identity()}
		if c.both {
			units = append(units, newTestUnit(2).Identity())
		}
		files, err := Verify(append(c.more, path), units, c.open)
		if c.problem != "" {
			if err == nil || !strings.Contains(err.Error(), c.problem) {
				t.Errorf("%s: want the problem %q, not %v", name, c.problem, err)
			}
			continue
		}
		i := slices.IndexFunc(files, func(f VerifiedFile) bool { return f.Node == 1 })
		if err != nil || len(files) < 2 || files[i].Covered != 5 || files[i].Duplicates != c.duplicates || files[i].Skipped != c.skipped {
			t.Errorf("%s: %v: %+v", name, err, files)
		}
	}
}
