package setup

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"tumbler/node"
)

func TestTheServiceGetsTheGroupOfTheTPMButNeverRoot(t *testing.T) {
	const want = "[Service]\nBindPaths=-/dev/tpmrm0\nDeviceAllow=/dev/tpmrm0 rw\nSupplementaryGroups=107\n"
	if text, err := dropInFor("/dev/tpmrm0", 0o660, 107); err != nil || !strings.HasSuffix(text, want) {
		t.Errorf("got %q, %v", text, err)
	}
	if _, err := dropInFor("/dev/tpmrm0", 0o660, 0); err == nil {
		t.Error("the service would get the group root")
	}
}

func TestTheServiceLosesATPMThatTheNodeNoLongerHas(t *testing.T) {
	path := filepath.Join(t.TempDir(), "tpm.conf")
	ours, _ := dropInFor("/dev/tpmrm0", 0o660, 107)
	for _, c := range []struct {
		text, device string
		stays        bool
	}{{ours, "", false}, {ours, path + ".device", true}, {"[Service]\n", "", true}} {
		if err := os.WriteFile(path, []byte(c.text), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, err := updateDropIn(path, node.Sealing{Type: node.SealingKeyFile, TPMDevice: c.device}); err != nil || exists(path) != c.stays {
			t.Errorf("%+v: the file exists: %t, error: %v", c, exists(path), err)
		}
	}
}
