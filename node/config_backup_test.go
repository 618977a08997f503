package node

import (
	"strings"
	"testing"
)

func TestMistakesInABucketNameTheirKey(t *testing.T) {
	const good = minimalConfig + `backup: {every: 24h, keep: 7, to: backups, new_keys_within: 1m,
  bucket: {endpoint: "https://s3.example.com", name: copies, region: eu-west-1, prefix: a/b, credentials_file: secret}}`
	c, err := ParseConfig([]byte(good))
	if err != nil {
		t.Fatal(err)
	}
	dir := t.TempDir()
	if err := c.ResolvePaths(dir).CheckBucketFiles(); err == nil || !strings.Contains(err.Error(), dir+"/secret") {
		t.Errorf("the error should name the missing credentials: %v", err)
	}
	for _, c := range []struct{ from, to, key string }{
		{"1m", "1ms", "new_keys_within"},
		{"https:", "http:", "bucket.endpoint"},
		{"https://", "https://user:password@", "bucket.endpoint"},
		{`endpoint: "https://s3.example.com", `, "", "bucket.endpoint"},
		{`s3.example.com"`, `127.0.0.1", name_in_host: true`, "bucket.name_in_host"},
		{"a/b", "a/b, encryption: aes", "bucket.encryption"},
		{"a/b", "a/b, encryption: AES256, kms_key: one", "bucket.kms_key"},
		{"a/b", `a/b, encryption: "aws:kms", kms_key: two words`, "bucket.kms_key"},
		{"copies", "Copies", "bucket.name"},
		{"eu-west-1", "eu west", "bucket.region"},
		{"a/b", "a/../b", "bucket.prefix"},
		{", credentials_file: secret", "", "bucket.credentials_file"},
	} {
		_, err := ParseConfig([]byte(strings.Replace(good, c.from, c.to, 1)))
		if err == nil || !strings.Contains(err.Error(), "backup."+c.key+": ") || strings.Contains(err.Error(), "password@") {
			t.Errorf("%+v: %v", c, err)
		}
	}
}
