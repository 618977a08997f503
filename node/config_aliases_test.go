package node

import (
	"errors"
	"os"
	"reflect"
	"regexp"
	"strings"
	"testing"
)

const format0Config = minimalConfig + "gossip: {key_file: gossip.key}\n"

func TestOldKeysMeanTheSameAsTheirSuccessors(t *testing.T) {
	for _, tc := range []struct{ old, today, warning string }{
		{"", "", "gossip.key_file is not read"},
		{"key_parts_by_one_administrator: true", "allow_single_custodian: true", "write allow_single_custodian"},
		{"listen: {health_loopback_plaintext: 9003}", "listen: {health: 9003}", "write listen.health"},
		{"disk:\n  low_mib: 600\n  reserve_mib: 70", "disk: {min_free_mib: 600, reserve_mib: 70}", "write disk.min_free_mib"},
		{"timeouts:\n  client: 1s", "rewrap: {max_client_latency: 1s}", "write rewrap.max_client_latency"},
		{"timeouts: {client: &t 1s, election: *t}", "timeouts: {election: 1s}\nrewrap: {max_client_latency: 1s}", "timeouts.client"},
		{"timeouts: {client: 1000ms}\nrewrap: {max_client_latency: 1s}", "rewrap: {max_client_latency: 1s}", "timeouts.client"},
		{"timeouts: {client: 0s, lease: 0s}\ndisk: {low_mib: 0, reserve_mib: 0}\nlog: {level: ''}", "", "disk.low_mib"},
		{"listen: {api: 9000, gossip: 9002}", "listen: {api: 9000}", "listen.gossip is no longer needed"},
		{"listen: {api: 9000, cluster: 9002, gossip: 9001}", "listen: {api: 9000, cluster: 9002, grep11: 9001}", "set listen.grep11 to 9001"},
		{"listen: {api: 9000, cluster: 9002}", "listen: {api: 9000, cluster: 9002, grep11: 8455}", "set listen.grep11 to 8455"},
		{"listen: {gossip: 9001, grep11: 9005}", "listen: {grep11: 9005}", "listen.gossip is no longer needed"},
	} {
		got, err := ParseConfig([]byte(format0Config + tc.old))
		want, todayErr := ParseConfig([]byte(minimalConfig + tc.today))
		if err := errors.Join(err, todayErr); err != nil {
			t.Errorf("%q: %v", tc.old, err)
			continue
		}
		if warnings := strings.Join(got.Warnings(), "\n"); !strings.Contains(warnings, tc.warning) {
			t.Errorf("%q: no warning with %q in:\n%s", tc.old, tc.warning, warnings)
		}
		if got.warnings, got.gossipPort = nil, 0; !reflect.DeepEqual(got, want) {
			t.Errorf("%q is\n%+v, want\n%+v", tc.old, got, want)
		}
	}
}

func TestOldKeysAreAsStrictAsOthers(t *testing.T) {
	for text, says := range map[string]string{
		"disk: {low_mib: 600, min_free_mib: 512}":                             "disk.low_mib: is the old name of disk.min_free_mib, which has another value",
		"key_parts_by_one_administrator: true\nallow_single_custodian: false": "which has another value",
		"key_parts_by_one_administrator: false\nallow_single_custodian: true": "which has another value",
		"disk: {low_mib: 1}":                  "below twice disk.reserve_mib",
		"disk: {low_mib: much}":               "much",
		"disk: {low_mib: 600, low_mib: 700}":  "already defined",
		"timeouts: {client: soon}":            "line 8: client: ",
		"disk:\n  low_mib: 600\n  hi_mib: 70": `[10:3] unknown field "hi_mib"`,
		"low_mib: 600":                        `unknown field "low_mib"`,
	} {
		if _, err := ParseConfig([]byte(format0Config + text)); err == nil || !strings.Contains(err.Error(), says) {
			t.Errorf("%q: got %v, want an error with %q", text, err, says)
		}
	}
}

// The files in testdata/format0 are the examples of that release. They are parsed as they are, and
// with the defaults that they show in comments, so that they have every key.
func TestTheExamplesOfFormat0Load(t *testing.T) {
	commented := regexp.MustCompile(`(?m)^( *)# ([a-z_]+: [0-9a-z]+)( +#.*)?$`)
	for name, oldKeys := range map[string]int{"development.yaml": 1, "operational.yaml": 6, "recovery.yaml": 6} {
		data, err := os.ReadFile("testdata/format0/" + name)
		if err != nil {
			t.Fatal(err)
		}
		asIs, err := ParseConfig(data)
		full, fullErr := ParseConfig(commented.ReplaceAll(data, []byte("$1$2")))
		if err := errors.Join(err, fullErr); err != nil || len(full.Warnings()) != oldKeys {
			t.Fatalf("%s: %v; warnings: %q", name, err, full.Warnings())
		}
		if full.warnings, full.gossipPort = asIs.warnings, 0; !reflect.DeepEqual(asIs, full) {
			t.Errorf("%s: the defaults of that release are\n%+v\nand today's\n%+v", name, full, asIs)
		}
	}
}
