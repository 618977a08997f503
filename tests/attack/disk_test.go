package main

import (
	"os"
	"path/filepath"
	"testing"
	"testing/fstest"
)

func TestASearchGoesOnAfterADirectoryHasVanished(t *testing.T) {
	root, read := t.TempDir(), ""
	if err := os.CopyFS(root, fstest.MapFS{"a": {}, "b/c": {}, "d": {}}); err != nil {
		t.Fatal(err)
	}
	err := readFiles(root, func(path string, _ []byte) error {
		read += filepath.Base(path)
		return os.RemoveAll(filepath.Join(root, "b"))
	})
	if err != nil || read != "ad" {
		t.Errorf("it has read %q, want a and d: %v", read, err)
	}
}
