// Package doors_test checks that the rules for a key are the same through every interface. Random
// callers of two teams mix the calls of testdata/calls.txt, with values that they copy from each
// other. After each call a model, which knows no interface, judges the answer and the state.
package doors_test

import (
	"flag"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/api/grep11"
	"tumbler/api/rest"
	"tumbler/api/web"
	"tumbler/internal/service/kmip"
	"tumbler/tests/fixtures/level"
)

var seed = flag.Uint64("seed", 1, "seed of the first run. Ids and keys are random in spite of it")

// A call is a line of testdata/calls.txt, which explains the fields.
type call struct {
	need, method, path, body string
	weight                   int
	mayNeverSucceed          bool
}

func readCalls(t *testing.T) (all []*call) {
	for line := range strings.Lines(string(must(os.ReadFile("testdata/calls.txt")))) {
		if f := strings.Fields(line); len(f) > 0 && f[0] != "#" {
			c := &call{weight: must(strconv.Atoi(f[1])), method: f[2], path: f[3], body: strings.Join(f[4:], " ")}
			c.need, c.mayNeverSucceed = strings.CutSuffix(f[0], "?")
			require.Contains(t, rolesThatMay, c.need, line)
			all = append(all, c)
		}
	}
	return all
}

func TestEveryEndpointIsCalled(t *testing.T) {
	variable, unknown := regexp.MustCompile(`\$\w+|\{[^}]*\}`), map[string]bool{}
	name := func(method, path string) string {
		path, _, _ = strings.Cut(strings.Replace(path, "/v1/$mount/", "/v1/transit/", 1), "?")
		return method + " " + variable.ReplaceAllString(path, "*")
	}
	for _, r := range rest.Routes() {
		unknown[name(r.Method, strings.TrimSuffix(r.Path, "/{option}"))] = true
	}
	for _, r := range web.Routes() {
		unknown[name(r.Method, strings.TrimSuffix(r.Path, "{$}"))] = true
	}
	for _, path := range rest.SignInPaths() {
		unknown[name("POST", path)] = true
	}
	for method := range grep11.Actions() {
		unknown[name("GRPC", method)] = true
	}
	for action := range kmipOperations() {
		unknown[name("KMIP", action)] = true
	}
	for _, c := range readCalls(t) {
		delete(unknown, name(c.method, strings.Replace(c.path, "/restore/$new", "/restore", 1)))
	}
	require.Empty(t, slices.Sorted(maps.Keys(unknown)), "add these to testdata/calls.txt")
}

func kmipOperations() map[string]kmip.Operation {
	all := map[string]kmip.Operation{}
	for o := range kmip.Operation(256) {
		all[string(o.Action())] = o
	}
	delete(all, string(kmip.ActionOther))
	return all
}

func TestNoTeamReachesTheKeysOfAnother(t *testing.T) {
	level.CI(t)
	level.WithoutRace(t)
	for run := range level.Pick[uint64](1, 5) {
		t.Run(fmt.Sprint("seed ", *seed+run), func(t *testing.T) { mixCalls(newWorld(t, *seed+run), readCalls(t)) })
	}
}

// mixCalls goes on until each call has succeeded, since one that is always refused proves nothing.
func mixCalls(w *world, calls []*call) {
	const least, most = 8000, 24000
	var weighted []*call
	for _, c := range calls {
		weighted = append(weighted, slices.Repeat([]*call{c}, c.weight)...)
	}
	left := slices.DeleteFunc(slices.Clone(calls), func(c *call) bool { return c.mayNeverSucceed || c.need == "nobody" })
	refusals := map[*call][]string{}
	for step := 1; step < least || len(left) > 0 && step < most; step++ {
		c := oneOf(w, weighted...)
		if len(left) > 0 && w.IntN(3) == 0 {
			c = calls[max(0, slices.Index(calls, oneOf(w, left...))-w.IntN(3))] // or a line before it, which may prepare it
		}
		if ok, answer := w.step(c); ok {
			left = slices.DeleteFunc(left, func(other *call) bool { return other == c })
		} else {
			refusals[c] = append(refusals[c][max(0, len(refusals[c])-2):], answer)
		}
		w.letTimePass(step, least)
	}
	for _, c := range left {
		w.t.Errorf("%s %s has never succeeded: %.400q", c.method, c.path, refusals[c])
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
