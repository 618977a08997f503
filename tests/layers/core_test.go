package layers_test

import (
	"strings"
	"testing"
)

// TestTheCoreDependsOnNeitherTransitNorMigration also follows indirect imports. No line in map.txt
// can allow them.
func TestTheCoreDependsOnNeitherTransitNorMigration(t *testing.T) {
	const core = "internal/service/core"
	ofCore := dependenciesOf(t, core)
	for _, service := range []string{"internal/service/transit", "internal/service/migration"} {
		if dependenciesOf(t, service)[core] == "" {
			t.Errorf("%s does not depend on %s: the test does not find the packages", service, core)
		}
		for pkg, file := range ofCore {
			if strings.HasPrefix(pkg+"/", service+"/") {
				t.Errorf("the core depends on %s, through %s: declare an interface in the core", pkg, file)
			}
		}
	}
}

// dependenciesOf returns the packages of this module that the product code of a package needs, each
// with a file that imports it.
func dependenciesOf(t *testing.T, pkg string) map[string]string {
	t.Helper()
	found := map[string]string{}
	for queue := []string{pkg}; len(queue) > 0; queue = queue[1:] {
		for _, f := range sources(t) {
			if f.pkg != queue[0] || !f.isProduct() {
				continue
			}
			for _, imported := range f.imports() {
				if ours, ok := strings.CutPrefix(imported, "./"); ok && found[ours] == "" {
					found[ours], queue = f.name, append(queue, ours)
				}
			}
		}
	}
	return found
}
