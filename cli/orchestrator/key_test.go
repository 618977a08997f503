package orchestrator

import (
	"strings"
	"testing"

	"tumbler/api/client"
)

func TestARotationThatWaitsIsNeitherShownAsDoneNorAsStuck(t *testing.T) {
	k := client.ManagedKey{Version: 2, PendingVersion: 3, Copies: []client.KeyCopy{{Status: "active", Flag: "ok", Version: 3}, {Status: "error", Flag: "error"}}}
	if status := copyStatus(k, k.Copies[0]); status != "active, has v3" {
		t.Errorf("the status is %q", status)
	}
	if advice := adviceFor(k.Copies); !strings.Contains(advice, "by itself") {
		t.Errorf("the advice is %q", advice)
	}
}
