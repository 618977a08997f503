package kmip

import (
	"crypto/x509"
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/goccy/go-yaml"
	"github.com/stretchr/testify/require"

	"tumbler/durable"
	"tumbler/tests/fixtures/authority"
)

func described(t *testing.T, name string, addresses ...string) setup {
	t.Helper()
	s := setup{Adapter: "shop", Client: "db1", Addresses: addresses, KeyID: "the-id", KeyName: "shop",
		Files: files{CA: "/my keys/ca.pem", Certificate: "/my keys/db1.pem", Key: "/my keys/db1.key", Combined: "/my keys/both.pem"}}
	for _, p := range programs {
		if p.name == name {
			require.NoError(t, s.describe(p))
		}
	}
	return s
}

func TestEveryProgramGetsWhatItsRowMakes(t *testing.T) {
	for _, p := range programs {
		s := described(t, p.name, "node-1:5696")
		for _, want := range []string{"node-1", "5696", s.Files.CA} {
			require.Contains(t, s.Settings, want, p.name)
		}
		require.Equal(t, p.needsCombinedFile, strings.Contains(s.Settings, s.Files.Combined), p.name)
		require.True(t, p.needsCombinedFile || strings.Contains(s.Settings, s.Files.Certificate), p.name)
		require.Equal(t, p.needsKey, strings.Contains(p.notes+p.settings, "{{.Key"), p.name)
		require.NotContains(t, s.Notes, "load balancer", p.name)
	}
}

func TestSettingsHaveAsManyAddressesAsTheProgramTakes(t *testing.T) {
	addresses := []string{"a:5696", "b:5697", "c:5696"}
	var mongo struct {
		Security struct{ KMIP map[string]any }
	}
	s := described(t, "mongodb", addresses...)
	require.NoError(t, yaml.Unmarshal([]byte(s.Settings), &mongo))
	require.Equal(t, "a,c", mongo.Security.KMIP["serverName"])
	require.Contains(t, s.Notes, "only 2 of the 3 addresses")

	var mysql map[string]string
	s = described(t, "percona-mysql", addresses...)
	require.NoError(t, json.Unmarshal([]byte(s.Settings), &mysql))
	require.Equal(t, "a", mysql["server_addr"])
	require.Contains(t, s.Notes, "only 1 of the 3 addresses")

	var scylla map[string]map[string]map[string]string
	s = described(t, "scylladb", addresses...)
	require.NoError(t, yaml.Unmarshal([]byte(s.Settings), &scylla))
	require.Equal(t, "a:5696, b:5697, c:5696", scylla["kmip_hosts"]["shop"]["hosts"])
	require.NotContains(t, s.Notes, "load balancer")
}

func TestAnAddressCannotAddASetting(t *testing.T) {
	for address, want := range map[string]bool{
		"kms.example.com:5696": true, "[2001:db8::1]:5696": true, "kms": false, ":5696": false, "kms:0": false, "kms:65536": false, "a\nb:1": false, `a"b:1`: false,
	} {
		require.Equal(t, want, isAddress(address), address)
	}
}

func TestOnlyTheClientsCertificateIsTakenFromAFile(t *testing.T) {
	content := func(path string) string {
		text, err := os.ReadFile(path)
		require.NoError(t, err)
		return string(text)
	}
	read := func(text string) (string, error) {
		path := filepath.Join(t.TempDir(), "client.pem")
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		return readCertificate(path)
	}
	issuer := authority.New(t)
	one, two := issuer.Issue("client://one", x509.ExtKeyUsageClientAuth), issuer.Issue("client://two", x509.ExtKeyUsageClientAuth)
	ca, own, key := content(one.CA), content(one.Cert), content(one.Key)
	for _, text := range []string{own, key + own, own + key + ca, ca + own + own} {
		got, err := read(text)
		require.NoError(t, err)
		require.Equal(t, own, got)
	}
	_, err := read(own + content(two.Cert))
	require.ErrorContains(t, err, "not one chain")
}

func TestNoFileIsOverwritten(t *testing.T) {
	path, first := filepath.Join(t.TempDir(), "new", "ca.pem"), encodeCertificate([]byte("first"))
	require.NoError(t, writeOnce(path, first, durable.ReplacePublic))
	require.ErrorContains(t, writeOnce(path, encodeCertificate([]byte("second")), durable.ReplacePublic), "exists with other content")
	require.NoError(t, writeOnce(path, first, durable.ReplacePublic))
}

func TestCertificatesAreMarkedFrom30DaysBeforeTheyExpire(t *testing.T) {
	end := time.Date(2030, 5, 31, 12, 0, 0, 0, time.UTC)
	require.Equal(t, "2030-05-31", describeExpiry(end, end.AddDate(0, 0, -31)))
	require.Equal(t, "2030-05-31 SOON", describeExpiry(end, end.AddDate(0, 0, -30)))
	require.Equal(t, "2030-05-31 EXPIRED", describeExpiry(end, end.Add(time.Second)))
}
