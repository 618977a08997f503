package node

import (
	"path/filepath"
	"strings"
	"testing"

	"tumbler/keystore"
)

func TestTheSectionKeystores(t *testing.T) {
	dir := t.TempDir()
	path := filepath.Join(dir, "node.yaml")
	writeFile(t, path, minimalConfig+"keystores: {ca: node.yaml, plain_http_on_loopback: true, pkcs11_modules: {hsm: hsm.so}}\n", 0o644)
	c, err := LoadConfig(path)
	if err != nil {
		t.Fatal(err)
	}
	if got := c.Keystores.PKCS11Modules["hsm"]; got != filepath.Join(dir, "hsm.so") {
		t.Errorf("the module is %s", got)
	}
	if _, err := c.keystoreOpener(); err == nil || !strings.Contains(err.Error(), "keystores.ca: the file has no certificate") {
		t.Errorf("with a file that is no CA the error is %v", err)
	}
	c.Keystores.CA = ""
	open, err := c.keystoreOpener()
	if err == nil {
		_, err = open(keystore.Connection{Type: keystore.TypeAWS, Region: "eu-central-1", Endpoint: "http://127.0.0.1:1"}, keystore.Credentials{ID: "a", Secret: "b"})
	}
	if err != nil {
		t.Error(err)
	}
	for _, modules := range []string{`{"/lib/hsm.so": hsm.so}`, `{hsm: ""}`} {
		if _, err := ParseConfig([]byte(minimalConfig + "keystores: {pkcs11_modules: " + modules + "}\n")); err == nil || !strings.Contains(err.Error(), "keystores.pkcs11_modules") {
			t.Errorf("with %s the error is %v", modules, err)
		}
	}
}
