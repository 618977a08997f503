package setup

import (
	"strings"
	"testing"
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
