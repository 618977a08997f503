package layers_test

import (
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// TestTheIndexLinksEveryPage checks that docs/README.md links every page of the manual. A folder
// with its own README.md is linked through that page.
func TestTheIndexLinksEveryPage(t *testing.T) {
	const front = "docs/README.md"
	pages := slices.DeleteFunc(files(t, ".md"), func(page string) bool {
		// docs/certificates.md only forwards readers of a released message.
		return !strings.HasPrefix(page, "docs/") || page == front || page == "docs/certificates.md"
	})
	if len(pages) < 50 {
		t.Fatalf("found only %d pages in docs/", len(pages))
	}
	for _, page := range pages {
		index := path.Join(path.Dir(page), "README.md")
		if index == page || !slices.Contains(pages, index) {
			index = front
		}
		text, err := os.ReadFile(filepath.Join(root, index))
		if err != nil {
			t.Fatal(err)
		}
		isPage := func(l []string) bool { return path.Join(path.Dir(index), l[1]) == page }
		if !slices.ContainsFunc(link.FindAllStringSubmatch(string(text), -1), isPage) {
			t.Errorf("%s has no link to %s: add one, and say what the page is for", index, page)
		}
	}
}
