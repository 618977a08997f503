package node

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestReportedSettingsHaveNoPathAndNoFile(t *testing.T) {
	c := Config{
		Backup:     &Backup{To: "hidden", Bucket: &BackupBucket{Name: "b", CredentialsFile: "hidden", CA: "hidden"}},
		AuditSinks: []AuditSink{{Name: "siem", Type: "http", Address: "https://a/hidden", TokenFile: "hidden", Key: "hidden", Cert: "hidden"}},
		Webhooks:   []Webhook{{URL: "https://b/hidden", SecretFile: "hidden"}, {URL: "https://b:1?hidden"}},
	}
	text := fmt.Sprint(c.settings())
	require.NotContains(t, text, "hidden")
	require.Contains(t, text, "webhook:b [url=https://b/PATH secret_file=FILE]} {0 webhook:b_2 [url=https://b:1/PATH]")
}
