package web_test

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"tumbler/fsm"
	"tumbler/kms"
	"tumbler/tests/testcluster"
)

func TestKeysOfOneNameCanBeToldApart(t *testing.T) {
	s := newTestServer(t, testcluster.Options{})
	b := s.signInAs(kms.RoleManager)
	for range 2 {
		text := strings.TrimPrefix(b.create("name", "twin").path, "/ui/keys/")
		for _, path := range []string{"/ui/keys", "/ui/audit"} {
			require.Regexp(t, `>twin</a> <small[^>]*><code[^>]*>`+text[:8]+`<`, b.get(path).text)
		}
		id, _ := kms.ParseID(text)
		s.NewAPIKey(fsm.Grant{Role: "Reader", Key: id})
		require.Contains(t, b.get("/ui/api-keys").text, text+" (twin)")
	}
}
