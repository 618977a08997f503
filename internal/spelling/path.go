package spelling

import (
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"strings"
)

// notLocal has the spellings that a shell or another program would interpret. The operating system
// takes them as names of directories.
var notLocal = []struct {
	pattern *regexp.Regexp
	problem string
}{
	{regexp.MustCompile(`^[A-Za-z][A-Za-z0-9+.-]*://`), "is a URL: give a path on this machine"},
	// A backslash after a slash is allowed: systemd writes \x2d in the names of directories.
	{regexp.MustCompile(`^([A-Za-z]:(/|$)|[^/]*\\)`), "is a Windows path: give a path on this machine, with / between its parts"},
	{regexp.MustCompile(`^([\w.-]+@[^/:]+:|[\w.-]+:/)`), "names another machine: give a path on this one"},
	// With a digit or a dot after the colon it is the name of a file, such as prod:2026-12-29.bak.
	{regexp.MustCompile(`^[\w.-]+:[A-Za-z_-]*(/|$)`), "names another machine: give a path on this one, or begin it with ./"},
	{regexp.MustCompile(`^-$`), "means standard input or output: give a path"},
	{regexp.MustCompile(`^~($|[\w.-]*/)`), "begins with ~, which only a shell replaces: give the whole path"},
	{regexp.MustCompile(`(^|/)(\$\{?[A-Za-z_]|%[A-Za-z_]\w{2,}%)[^/]*`), "has a variable, which only a shell replaces: give the whole path"},
}

// share matches //host/share. $DIR/a/b looks the same if DIR is /, but then /a exists.
var share = regexp.MustCompile(`^/(/[^/]+)/[^/]`)

// CheckLocalPath returns an error if path is a URL or a Windows path, names another machine as for
// scp, begins with ~, or has a variable such as $HOME. The error continues a sentence that begins
// with the path. A path that begins with ./ is always meant literally.
//
// exists reports that the path nevertheless exists under that literal name. It may hold data, so
// the caller should go on using it. A relative path starts at dir.
func CheckLocalPath(dir, path string) (exists bool, _ error) {
	if strings.HasPrefix(path, "./") {
		return false, nil
	}
	if m := share.FindStringSubmatch(path); m != nil {
		if _, err := os.Lstat(m[1]); err != nil {
			return false, errors.New("names another machine: give a path on this one, with one / at its beginning")
		}
	}
	for _, n := range notLocal {
		found := n.pattern.FindStringIndex(path)
		if found == nil {
			continue
		}
		literal := filepath.Join(dir, path)
		if filepath.IsAbs(path) { // it cannot begin with ./, so the directory with the odd name decides
			literal = path[:found[1]]
		}
		_, err := os.Lstat(literal)
		return err == nil, errors.New(n.problem)
	}
	return false, nil
}
