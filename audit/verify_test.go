package audit

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/cryptounit/order"
)

// writeTwoFiles returns the content of two complete files of a log. Each file has a signature in
// the middle.
func writeTwoFiles(t testing.TB) [2][]byte {
	t.Helper()
	dir := t.TempDir()
	for range 2 {
		l := openLog(t, dir, nil)
		for n := range 4 {
			mustLogCall(t, l, string(rune('a'+n)))
			if n == 1 {
				l.tick(time.Now())
			}
		}
		closeLog(t, l)
	}
	var files [2][]byte
	for i, name := range []string{logFileName(newTestUnit(1).Identity(), 1), logFileName(newTestUnit(1).Identity(), 2)} {
		text, err := os.ReadFile(filepath.Join(dir, name))
		if err != nil {
			t.Fatal(err)
		}
		files[i] = text
	}
	return files
}

// repairChain corrects the numbers and the hashes of changed lines, but not the signatures. An
// attacker who can write to the disk can do the same.
func repairChain(t testing.TB, lines [][]byte) [][]byte {
	t.Helper()
	codec, out := newCodec(), [][]byte{}
	for i, text := range lines {
		line, err := codec.decode(text)
		if err != nil {
			t.Fatal(err)
		}
		if i > 0 {
			line.Number, line.PreviousHash = uint64(i+1), sha256.Sum256(out[i-1])
		}
		text, err := codec.encode(line)
		if err != nil {
			t.Fatal(err)
		}
		out = append(out, slices.Clone(text))
	}
	return out
}

// TestVerifyFindsEveryChange makes one change to a file, and checks which line Verify names.
func TestVerifyFindsEveryChange(t *testing.T) {
	files := writeTwoFiles(t)
	lines := bytes.Split(bytes.TrimSuffix(files[0], []byte("\n")), []byte("\n"))
	if len(lines) != 7 { // file header, a, b, signature, c, d, end
		t.Fatalf("the file has %d lines, want 7", len(lines))
	}
	edit := func(line int, from, to string) func([][]byte) [][]byte {
		return func(l [][]byte) [][]byte {
			l[line-1] = bytes.Replace(l[line-1], []byte(from), []byte(to), 1)
			return l
		}
	}
	remove := func(line int) func([][]byte) [][]byte {
		return func(l [][]byte) [][]byte { return slices.Delete(l, line-1, line) }
	}
	withRepairedChain := func(change func([][]byte) [][]byte) func([][]byte) [][]byte {
		return func(l [][]byte) [][]byte { return repairChain(t, change(l)) }
	}
	for name, c := range map[string]struct {
		change func([][]byte) [][]byte
		line   uint64 // that Verify must name
		says   string // in its message
	}{
		"an edited line":                       {edit(5, `"key":"c"`, `"key":"x"`), 5, "changed"},
		"a line with other JSON":               {edit(5, `"key":"c"`, `"key": "c"`), 5, "changed"},
		"the first line edited":                {edit(1, `"node":1`, `"node":2`), 1, "invalid signature"},
		"the end edited":                       {edit(7, `"time":"2`, `"time":"3`), 7, "invalid signature"},
		"a removed line":                       {remove(3), 3, "lines 3 to 3 are missing"},
		"the first line removed":               {remove(1), 1, "missing"},
		"the end removed":                      {remove(7), 0, "no end"},
		"a line twice":                         {func(l [][]byte) [][]byte { return slices.Insert(l, 3, l[2]) }, 4, "this is line 3"},
		"two lines reordered":                  {func(l [][]byte) [][]byte { l[4], l[5] = l[5], l[4]; return l }, 5, "missing"},
		"a line after the end":                 {func(l [][]byte) [][]byte { return append(l, l[2]) }, 8, "after the end"},
		"an edited line, hashes repaired":      {withRepairedChain(edit(5, `"key":"c"`, `"key":"x"`)), 7, "from 5 to 7"},
		"an early edit, hashes repaired":       {withRepairedChain(edit(2, `"key":"a"`, `"key":"x"`)), 4, "from 2 to 4"},
		"a removed line, hashes repaired":      {withRepairedChain(remove(5)), 6, "from 5 to 6"},
		"a removed signature, hashes repaired": {withRepairedChain(remove(4)), 6, "from 2 to 6"},
		"cut at a signature":                   {func(l [][]byte) [][]byte { return l[:4] }, 0, "no end"},
		"cut after an unsigned line":           {func(l [][]byte) [][]byte { return l[:5] }, 0, "no end"},
		"emptied":                              {func([][]byte) [][]byte { return nil }, 0, "no complete line"},
	} {
		changed := bytes.Join(c.change(slices.Clone(lines)), []byte("\n"))
		if len(changed) > 0 {
			changed = append(changed, '\n')
		}
		path := filepath.Join(t.TempDir(), logFileName(newTestUnit(1).Identity(), 1))
		if err := os.WriteFile(path, changed, 0o600); err != nil {
			t.Fatal(err)
		}
		_, err := Verify([]string{path}, []order.Identity{newTestUnit(1).Identity()}, false)
		var problem *Problem
		if !errors.As(err, &problem) || problem.Line != c.line || !strings.Contains(problem.Message, c.says) {
			t.Errorf("%s: got error %v, want line %d: %s", name, err, c.line, c.says)
		}
	}
}

// TestVerifyFindsRewrittenLog changes the newest file while the node runs, after the node was
// stopped, or after it was killed. Then the node begins the next file.
func TestVerifyFindsRewrittenLog(t *testing.T) {
	remove := func([]byte) []byte { return nil }
	forge := func(text []byte) []byte { // removes all signatures but that of the first line
		lines := bytes.Split(bytes.TrimSpace(bytes.ReplaceAll(text, []byte("billing"), []byte("innocent"))), []byte("\n"))
		lines = slices.DeleteFunc(lines, func(line []byte) bool {
			return !bytes.Contains(line, []byte(`"call"`)) && !bytes.Contains(line, []byte(`"file"`))
		})
		return append(bytes.Join(repairChain(t, lines), []byte("\n")), '\n')
	}
	add := func(text []byte) []byte {
		lines := bytes.Split(bytes.TrimSpace(text), []byte("\n"))
		return append(bytes.Join(repairChain(t, append(lines, lines[1])), []byte("\n")), '\n')
	}
	addHalf := func(text []byte) []byte { return append(text, `{"line":`...) }
	hide := func(text []byte) []byte {
		return append(text[:bytes.IndexByte(text, '\n')+1], bytes.Repeat([]byte("x"), maxLineSize+1)...)
	}
	for _, c := range []struct {
		name   string
		state  string
		change func([]byte) []byte
		says   string // expected problem, or "" if Verify cannot tell the change from a crash
	}{
		{"rewritten", "running", forge, "line 5: the file has 4 lines, but the next file says that it had 5"},
		{"rewritten", "stopped", forge, "line 6: it was changed after the node had written it"},
		{"rewritten", "killed", forge, ""},
		{"minutes rewritten", "killed", forge, "line 2: lines 2 to 4 have no signature. They cover"},
		{"removed", "running", remove, "file 1 had 5 lines or more, and was missing"},
		{"removed", "stopped", remove, "file 1 had 6 lines or more, and was missing"},
		{"removed", "killed", remove, "file 1 had 1 lines or more, and was missing"},
		{"continued", "running", add, "line 6: the file has 6 lines, but the next file says that it had 5"},
		{"continued by half a line", "running", addHalf, "line 6: 8 bytes follow the last line, but the next file says that there were 0"},
		{"continued by half a line", "stopped", addHalf, "line 7: bytes were added after the end"},
		{"hidden by a long line", "running", hide, "line 2: it has more than"},
		{"hidden by a long line", "killed", hide, "line 2: it has more than"},
	} {
		t.Run(c.name+" "+c.state, func(t *testing.T) {
			dir, unit := t.TempDir(), newTestUnit(1)
			now := time.Now()
			use := func(c *Config) { c.Unit, c.Now = unit, func() time.Time { return now } }
			l := openLog(t, dir, use)
			for _, key := range []string{"a", "b", "c"} {
				mustLogCall(t, l, key)
				if strings.HasPrefix(c.name, "minutes") {
					now = now.Add(time.Minute)
				}
			}
			l.tick(time.Now())
			if c.state == "stopped" {
				closeLog(t, l)
			}
			path := filepath.Join(dir, logFileName(newTestUnit(1).Identity(), 1))
			text, err := os.ReadFile(path)
			if err == nil && !strings.HasPrefix(c.name, "hidden") && !strings.HasPrefix(c.name, "continued") { // hidden and continued change the file in place
				err = os.Remove(path)
			}
			if text = c.change(text); err == nil && text != nil {
				err = os.WriteFile(path, text, 0o600)
			}
			if err != nil {
				t.Fatal(err)
			}
			if c.state == "running" {
				if err := logCall(l, "lost", true); !errors.Is(err, ErrUnwritable) {
					t.Errorf("a call after the change: got error %v, want ErrUnwritable", err)
				}
				l.tick(time.Now())
			} else {
				l = openLog(t, dir, use)
			}
			mustLogCall(t, l, "kept")
			closeLog(t, l)
			files, err := verifyDir(t, dir)
			switch {
			case c.says == "" && (err != nil || files[0].Covered != 1 || files[0].Lines != 4):
				t.Errorf("want 4 lines, of which 1 is proven: %+v, %v", files, err)
			case c.says != "" && (err == nil || !strings.Contains(err.Error(), c.says)):
				t.Errorf("got error %v, want %s", err, c.says)
			}
			if l.file.number != 2 {
				t.Errorf("the next file has number %d", l.file.number)
			}
		})
	}
}

func TestVerifyFindsFilesOfOtherLogs(t *testing.T) {
	files := writeTwoFiles(t)
	other := writeTwoFiles(t) // files with the same names, of another log
	verifyAs := func(units []order.Identity, texts map[string][]byte) error {
		dir, paths := t.TempDir(), []string{}
		for name, text := range texts {
			path := filepath.Join(dir, name)
			if err := os.WriteFile(path, text, 0o600); err != nil {
				t.Fatal(err)
			}
			paths = append(paths, path)
		}
		_, err := Verify(paths, units, false)
		return err
	}
	one, two := logFileName(newTestUnit(1).Identity(), 1), logFileName(newTestUnit(1).Identity(), 2)
	units := []order.Identity{newTestUnit(1).Identity()}
	if err := verifyAs(units, map[string][]byte{one: files[0], two: files[1]}); err != nil {
		t.Fatal(err)
	}
	if err := verifyAs(units, map[string][]byte{"a copy": files[1]}); err != nil {
		t.Errorf("the second file without the first: %v", err)
	}
	both := append(units, newTestUnit(2).Identity())
	shorter := files[0][:bytes.LastIndexByte(files[0][:len(files[0])-1], '\n')+1]
	for name, c := range map[string]struct {
		units []order.Identity
		texts map[string][]byte
		says  string
	}{
		"names exchanged":       {units, map[string][]byte{one: files[1], two: files[0]}, "with the name of another file"},
		"of another log":        {units, map[string][]byte{one: other[0], two: files[1]}, "not of the same log"},
		"twice":                 {units, map[string][]byte{"x": files[0], "y": files[0]}, "same number"},
		"the end cut":           {units, map[string][]byte{one: shorter, two: files[1]}, "says that it had 7"},
		"of another unit":       {[]order.Identity{newTestUnit(2).Identity()}, map[string][]byte{one: files[0]}, "fingerprint was not given"},
		"ended by another unit": {both, map[string][]byte{one: appendEnd(t, newTestUnit(2), shorter)}, "but this is the log of"},
		"one of three missing":  {units, map[string][]byte{one: files[0], "x": writeThirdFile(t)}, "number 2, is missing"},
		"one of them is broken": {units, map[string][]byte{one: files[0][:40], two: files[1]}, "no complete line"},
	} {
		if err := verifyAs(c.units, c.texts); err == nil || !strings.Contains(err.Error(), c.says) {
			t.Errorf("%s: got error %v, want %s", name, err, c.says)
		}
	}
}

// appendEnd returns text, the content of a file, with one more line: an end with the signature of
// the crypto unit by.
func appendEnd(t testing.TB, by *testUnit, text []byte) []byte {
	t.Helper()
	lines := bytes.Split(bytes.TrimSpace(text), []byte("\n"))
	f := &logFile{codec: newCodec(), number: 1, lines: uint64(len(lines)), lastHash: sha256.Sum256(lines[len(lines)-1])}
	end, err := f.encode(&Line{End: true}, time.Now(), by)
	if err != nil {
		t.Fatal(err)
	}
	return slices.Concat(text, end)
}

// writeThirdFile returns the third file of a log.
func writeThirdFile(t testing.TB) []byte {
	t.Helper()
	dir := t.TempDir()
	for range 3 {
		closeLog(t, openLog(t, dir, nil))
	}
	text, err := os.ReadFile(filepath.Join(dir, logFileName(newTestUnit(1).Identity(), 3)))
	if err != nil {
		t.Fatal(err)
	}
	return text
}

// FuzzVerify replaces some bytes of a file. Verify must reject the result unless it is the same as
// before.
func FuzzVerify(f *testing.F) {
	file := writeTwoFiles(f)[0]
	f.Add(0, 0, []byte{})
	f.Add(10, 1, []byte("x"))
	f.Add(len(file)-1, 1, []byte{})
	f.Add(len(file), 0, []byte("\n"))
	path := filepath.Join(f.TempDir(), "file")
	f.Fuzz(func(t *testing.T, at, removed int, put []byte) {
		at = max(0, min(at, len(file)))
		removed = max(0, min(removed, len(file)-at))
		changed := slices.Concat(file[:at], put, file[at+removed:])
		if err := os.WriteFile(path, changed, 0o600); err != nil {
			t.Fatal(err)
		}
		_, err := Verify([]string{path}, []order.Identity{newTestUnit(1).Identity()}, false)
		if same := bytes.Equal(changed, file); same != (err == nil) {
			t.Errorf("%d bytes at offset %d replaced by %q: Verify returns %v", removed, at, put, err)
		}
	})
}

// FuzzLine checks that each line that can be decoded is encoded to the same bytes.
func FuzzLine(f *testing.F) {
	for line := range bytes.Lines(slices.Concat(writeTwoFiles(f)[0], writeThirdFile(f))) {
		f.Add(bytes.TrimSpace(line))
	}
	f.Add([]byte(`{"line":1}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		codec := newCodec()
		line, err := codec.decode(text)
		if err != nil {
			return
		}
		if again, err := codec.encode(line); err != nil || !bytes.Equal(again, text) {
			t.Errorf("%q is encoded as %q (%v)", text, again, err)
		}
	})
}
