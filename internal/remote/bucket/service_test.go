package bucket_test

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"tumbler/backup"
	"tumbler/internal/format/increment"
	"tumbler/internal/remote/bucket"
	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/s3server"
)

// service is a real S3 service with a client. The folder of each test is its name.
type service struct {
	*s3server.Server
	*bucket.Bucket
}

func open(t *testing.T, server *s3server.Server, config bucket.Config) service {
	b, err := bucket.Open(config)
	require.NoError(t, err)
	t.Cleanup(func() { b.Close(); server.Intercept(nil) })
	return service{server, b}
}

func TestService(t *testing.T) {
	level.CI(t)
	server := s3server.Start(t)
	run := func(name string, test func(*testing.T, service)) {
		t.Run(name, func(t *testing.T) { test(t, open(t, server, server.Proxied)) })
	}
	run("FailedUploadsLeaveNothing", testFailedUploads)
	run("KilledHalfway", testKilledHalfway)
	run("WithoutConditionalWrites", testWithoutConditionalWrites)
	run("WithoutParts", testWithoutParts)
	run("NameInHostAndEncryption", testNameInHostAndEncryption)
	run("Archived", testArchived)
	run("Histories", testHistories)
	run("Check", testCheck)
	run("ObjectLock", testObjectLock) // the last one, since it changes the bucket
}

func TestStrictModeUploadsInParts(t *testing.T) {
	level.FIPS(t)
	server := s3server.Start(t)
	testKilledHalfway(t, open(t, server, server.Proxied))
}

// inParts returns the shortest content that has so many parts.
func inParts(parts int) []byte {
	content := make([]byte, (parts-1)*bucket.PartSize+1)
	_, _ = rand.NewChaCha8([32]byte{}).Read(content)
	return content
}

func (s service) create(ctx context.Context, key string, content []byte) error {
	return s.Create(ctx, key, io.NewSectionReader(bytes.NewReader(content), 0, int64(len(content))), sha256.Sum256(content))
}

func (s service) mustHave(t *testing.T, key string, content []byte) {
	t.Helper()
	body, _, err := s.Get(t.Context(), key)
	require.NoError(t, err)
	defer body.Close()
	found, err := io.ReadAll(body)
	require.NoError(t, err)
	require.True(t, bytes.Equal(found, content), "%s has another content", key)
}

func isSecondPart(r *http.Request) bool { return r.URL.Query().Get("partNumber") == "2" }
func isOfUpload(r *http.Request) bool   { return r.URL.Query().Has("uploadId") }

func testFailedUploads(t *testing.T, s service) {
	content := inParts(2)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	s.RefuseIf(func(r *http.Request) bool {
		if isSecondPart(r) {
			stop()
		}
		return isSecondPart(r)
	}, 503, "SlowDown")
	require.ErrorContains(t, s.create(ctx, t.Name(), content), "part 2")
	require.Empty(t, s.Uploads())

	s.RefuseIf(func(r *http.Request) bool { return r.Method == http.MethodPost && isOfUpload(r) }, 200, "InternalError")
	require.ErrorContains(t, s.create(t.Context(), t.Name(), content), "InternalError")
	require.Empty(t, s.Uploads())

	require.NoError(t, s.create(t.Context(), t.Name(), []byte("first")))
	s.Intercept(nil)
	require.ErrorIs(t, s.create(t.Context(), t.Name(), content), bucket.ErrExists)
	s.mustHave(t, t.Name(), []byte("first"))
	require.Empty(t, s.Uploads())
}

func testKilledHalfway(t *testing.T, s service) {
	content, own, other := inParts(3), t.Name()+"/unit-1", t.Name()+"/unit-12"
	for _, key := range []string{own + "/a", own + "/ab", other + "/a"} {
		ctx, kill := context.WithCancel(t.Context())
		s.RefuseIf(func(r *http.Request) bool { // as after a kill, no further request arrives
			if isSecondPart(r) {
				kill()
			}
			return ctx.Err() != nil
		}, 503, "")
		require.Error(t, s.create(ctx, key, content))
		kill()
	}
	require.Len(t, s.Uploads(), 3)

	var attempts atomic.Int32
	s.RefuseIf(func(r *http.Request) bool { return isSecondPart(r) && attempts.Add(1) == 1 }, 503, "SlowDown")
	require.NoError(t, s.create(t.Context(), own+"/a", content))
	require.EqualValues(t, 2, attempts.Load())
	require.Equal(t, []string{own + "/ab", other + "/a"}, s.Uploads())
	_, err := s.AbortUploads(t.Context(), own)
	require.NoError(t, err)
	require.Equal(t, []string{other + "/a"}, s.Uploads())
	s.mustHave(t, own+"/a", content)
	_, err = s.AbortUploads(t.Context(), other)
	require.NoError(t, err)
}

func testWithoutConditionalWrites(t *testing.T, s service) {
	for status, content := range map[int][]byte{501: inParts(1), 400: inParts(2)} {
		s, key := open(t, s.Server, s.Proxied), fmt.Sprint(t.Name(), "/", status)
		s.RefuseIf(func(r *http.Request) bool {
			return r.Header.Get("If-None-Match") != "" || r.ContentLength > bucket.PartSize
		}, status, "NotImplemented")
		require.NoError(t, s.create(t.Context(), key, content))
		require.ErrorIs(t, s.create(t.Context(), key, []byte("other")), bucket.ErrExists)
		s.mustHave(t, key, content)
	}
}

func testWithoutParts(t *testing.T, s service) {
	s.Refuse(http.MethodPost, 403, "AccessDenied")
	require.NoError(t, s.create(t.Context(), t.Name(), inParts(2)))
	s.mustHave(t, t.Name(), inParts(2))
}

func testNameInHostAndEncryption(t *testing.T, s service) {
	s.RefuseIf(func(r *http.Request) bool { return !strings.HasPrefix(r.Host, "backups.") }, 403, "SecondLevelDomainForbidden")
	_, err := s.Check(t.Context(), t.Name())
	require.ErrorContains(t, err, "name_in_host")
	require.NoError(t, open(t, s.Server, s.Hosted).create(t.Context(), t.Name()+"/a", []byte("a")))
	open(t, s.Server, s.Direct).mustHave(t, t.Name()+"/a", []byte("a"))

	// S3 wants the header where an object begins, and refuses it in all other requests.
	s.RefuseIf(func(r *http.Request) bool {
		begins := (r.Method == http.MethodPut || r.Method == http.MethodPost) && !isOfUpload(r)
		return begins != (r.Header.Get("X-Amz-Server-Side-Encryption") == "AES256")
	}, 403, "AccessDenied")
	_, err = s.Check(t.Context(), t.Name())
	require.ErrorContains(t, err, "backup.bucket.encryption")
	config := s.Hosted
	config.Encryption = "AES256"
	warnings, err := open(t, s.Server, config).Check(t.Context(), t.Name())
	require.NoError(t, err)
	require.Empty(t, warnings)

	config.Encryption, config.KMSKey = "aws:kms", "alias/missing"
	s.RefuseIf(func(r *http.Request) bool {
		return r.Header.Get("X-Amz-Server-Side-Encryption-Aws-Kms-Key-Id") == "alias/missing"
	}, 400, "NoSuchAlias")
	require.ErrorContains(t, open(t, s.Server, config).create(t.Context(), t.Name()+"/b", []byte("b")), "(NoSuchAlias): check that the service has this encryption")
}

// made describes a backup.
type made struct {
	unit        string
	incarnation uint32
	index       uint64
	second      int64
}

// store puts backups into the folder of the test, and returns their keys.
func (s service) store(t *testing.T, all ...made) (keys []string) {
	for _, m := range all {
		var content bytes.Buffer
		_, err := backup.Write(&content, backup.Manifest{
			Index: m.index, CreatedAt: 1_800_000_000 + m.second, Incarnation: m.incarnation, Patterns: []string{"p"},
			State: backup.Part{Size: 1}, Unit: &backup.Unit{Number: 3, Identity: m.unit, File: backup.Part{Size: 1}},
		}, func(w io.Writer) error { _, err := w.Write([]byte{1}); return err }, []byte{2})
		require.NoError(t, err)
		key := fmt.Sprintf("%s/unit-%s/%04d.tumbler", t.Name(), m.unit, m.second)
		require.NoError(t, s.create(t.Context(), key, content.Bytes()))
		keys = append(keys, key)
	}
	return keys
}

// mustSkip checks that Newest finds the key want, or fails if that is "", and leaves one object
// out.
func (s service) mustSkip(t *testing.T, want, key string, reason error) {
	t.Helper()
	newest, skipped, err := s.Newest(t.Context(), t.Name(), time.Time{})
	require.Equal(t, want == "", err != nil, "%v", err)
	require.Equal(t, want, newest.Key)
	require.Len(t, skipped, 1)
	require.Equal(t, key, skipped[0].Key)
	require.ErrorIs(t, skipped[0].Err, reason)
}

func testArchived(t *testing.T, s service) {
	keys := s.store(t, made{"a", 1, 10, 1}, made{"a", 1, 20, 2})
	for at, key := range keys {
		s.RefuseIf(func(r *http.Request) bool { return strings.HasSuffix(r.URL.Path, key) }, 403, "InvalidObjectState")
		s.mustSkip(t, keys[1-at], key, bucket.ErrArchived)
	}
}

func testHistories(t *testing.T, s service) {
	for name, c := range map[string]struct {
		backups []made
		want    []int // the newest backup, or the candidates
	}{
		"Restored":            {[]made{{"a", 1, 90, 1}, {"b", 2, 10, 2}}, []int{1}},
		"TwoClocks":           {[]made{{"a", 1, 11, 1}, {"b", 1, 10, 3}}, []int{0}},
		"Idle":                {[]made{{"a", 1, 10, 1}, {"b", 1, 10, 900}}, []int{1}},
		"Drill":               {[]made{{"b", 2, 12, 1}, {"a", 1, 20, 2}, {"a", 1, 30, 3}}, []int{2, 0}},
		"DrillStillRuns":      {[]made{{"b", 2, 12, 1}, {"a", 1, 20, 2}, {"b", 2, 12, 3}}, []int{1, 2}},
		"RestoredAfterADrill": {[]made{{"b", 2, 12, 1}, {"a", 1, 20, 2}, {"c", 3, 22, 3}}, []int{2}},
		"SetBackOtherNode":    {[]made{{"a", 1, 90, 1}, {"b", 1, 10, 900}}, []int{1, 0}},
		"SetBackAndFurther":   {[]made{{"a", 1, 90, 1}, {"a", 1, 11, 2}, {"a", 1, 95, 3}}, []int{0, 2}},
		"SetBack":             {[]made{{"a", 1, 90, 1}, {"a", 1, 11, 2}, {"a", 1, 12, 3}, {"a", 1, 13, 4}, {"a", 1, 14, 5}, {"a", 1, 15, 6}}, []int{5, 0}},
	} {
		t.Run(name, func(t *testing.T) {
			keys := s.store(t, c.backups...)
			newest, _, err := s.Newest(t.Context(), t.Name(), time.Time{})
			if len(c.want) == 1 {
				require.NoError(t, err)
				require.Equal(t, keys[c.want[0]], newest.Key)
				return
			}
			var several *bucket.HistoriesError
			require.ErrorAs(t, err, &several)
			require.Len(t, several.Candidates, len(c.want))
			for _, at := range c.want {
				require.ErrorContains(t, err, s.URL(keys[at]))
			}
		})
	}
}

func testCheck(t *testing.T, s service) {
	mustWarn := func(says string) {
		t.Helper()
		warnings, err := s.Check(t.Context(), t.Name())
		require.NoError(t, err)
		require.Len(t, warnings, 1)
		require.Contains(t, warnings[0], says)
	}
	s.RefuseIf(func(r *http.Request) bool { return r.Header.Get("Range") != "" }, 403, "AccessDenied")
	_, err := s.Check(t.Context(), t.Name())
	require.ErrorContains(t, err, "s3:GetObject")
	s.Refuse(http.MethodPost, 501, "NotImplemented")
	mustWarn("uploads in parts fail")
	s.RefuseIf(func(r *http.Request) bool { return r.Method == http.MethodGet && r.URL.Query().Has("uploads") }, 403, "AccessDenied")
	mustWarn("s3:ListBucketMultipartUploads")
	left, err := s.List(t.Context(), t.Name()+"/check")
	require.NoError(t, err)
	require.Empty(t, left)
	require.Empty(t, s.Uploads())
	s.RefuseIf(func(r *http.Request) bool { return r.Method == http.MethodDelete && !isOfUpload(r) }, 451, "")
	mustWarn("retention")
}

func testObjectLock(t *testing.T, s service) {
	require.NoError(t, s.Send(http.MethodPut, "?versioning", "<VersioningConfiguration><Status>Enabled</Status></VersioningConfiguration>"))
	require.NoError(t, s.Send(http.MethodPut, "?object-lock", "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>"+
		"<Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>"))
	s.RefuseIf(func(r *http.Request) bool { // as AWS does
		return r.Method == http.MethodPut && r.Header.Get("Content-Md5")+r.Header.Get("X-Amz-Checksum-Sha256") == ""
	}, 400, "InvalidRequest")
	warnings, err := s.Check(t.Context(), t.Name())
	require.NoError(t, err)
	require.Len(t, warnings, 1)
	require.Contains(t, warnings[0], "old versions")

	keys := s.store(t, made{"a", 1, 10, 1}, made{"a", 1, 20, 2}, made{"a", 1, 30, 3})
	require.NoError(t, s.Delete(t.Context(), keys[0]))
	_, skipped, err := s.Newest(t.Context(), t.Name(), time.Time{})
	require.NoError(t, err)
	require.Empty(t, skipped, "nodes delete their old backups")
	require.NoError(t, s.Delete(t.Context(), keys[2]))
	s.mustSkip(t, keys[1], keys[2], bucket.ErrHidden)
	require.NoError(t, s.Delete(t.Context(), keys[1]))
	s.mustSkip(t, "", keys[2], bucket.ErrHidden)

	t.Run("IncrementOfAnotherNode", func(t *testing.T) {
		keys := s.store(t, made{"a", 1, 10, -1e8}, made{"b", 1, 20, -1e8}) // long before the upload
		hidden := increment.Beside(keys[0]).Path(1)
		require.NoError(t, s.Write(t.Context(), hidden, []byte("changes")))
		require.NoError(t, s.Delete(t.Context(), hidden))
		s.mustSkip(t, keys[1], hidden, bucket.ErrHidden)
	})
}
