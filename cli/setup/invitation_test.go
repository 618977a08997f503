package setup

import (
	"bytes"
	"strings"
	"testing"
	"time"

	"tumbler/node"
)

func TestAnInvitationOfANewerReleaseSaysSo(t *testing.T) {
	_, err := decodeInvitation([]byte(`{"format":"tumbler-invitation-2","more":1}`))
	if err == nil || !strings.Contains(err.Error(), "install a newer release") {
		t.Errorf("the error is %v", err)
	}
}

func FuzzInvitation(f *testing.F) {
	plans, _, err := node.PlanCluster([]string{"a:8444", "b:8444"}, "alice", time.Unix(1e9, 0).UTC())
	if err != nil {
		f.Fatal(err)
	}
	for _, v := range []invitation{{Join: &plans[0]}, {Join: &plans[1]}, {Restore: &restorePlan{Incarnation: 2}}} {
		v.Format, v.Instance, v.Node = invitationFormat, "0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10", member{1, node.RoleRecovery, "a", 8443, ""}
		seed, err := v.encode()
		if _, wrong := decodeInvitation(seed); err != nil || wrong != nil {
			f.Fatal(err, wrong)
		}
		if bytes.Contains(seed, []byte("site")) {
			f.Errorf("earlier releases cannot read an invitation with that field:\n%s", seed)
		}
		f.Add(seed)
		f.Add(bytes.Replace(seed, []byte(`"host"`), []byte(`"site": "no", "host"`), 1))
		f.Add(bytes.Replace(seed, []byte(`"a"`), []byte(`"a\"\nnumber: 2"`), 1))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		v, err := decodeInvitation(data)
		if err != nil {
			return
		}
		config, err := node.ParseConfig(v.configuration(usualPlaces, sealingChoice{}))
		if got := (member{config.Number, config.Role, config.Listen.Advertise, config.Listen.API, config.Site}); err != nil || got != v.Node {
			t.Errorf("the configuration is for %v, and the invitation for %v: %v", got, v.Node, err)
		}
		encoded, _ := v.encode()
		again, err := decodeInvitation(encoded)
		if second, _ := again.encode(); err != nil || !bytes.Equal(second, encoded) {
			t.Errorf("the invitation changes when it is encoded: %v\n%s\n%s", err, encoded, second)
		}
	})
}
