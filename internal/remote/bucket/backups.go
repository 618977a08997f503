package bucket

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"tumbler/backup"
	"tumbler/internal/format/increment"
)

// parallelReads is how many manifests Describe reads at the same time.
const parallelReads = 8

// Backup is an object with its manifest.
type Backup struct {
	Object
	Manifest backup.Manifest
	Digest   backup.Digest
	Err      error // why the manifest could not be read
	// OtherChains has the last increments of the backups that NewestOf has passed over, by their
	// URLs.
	OtherChains map[string]increment.Header

	base *backup.Manifest // if Manifest is extended by increments, the one without them
}

// IsInvalid reports whether the service has sent the object, and it is no readable backup.
func (b Backup) IsInvalid() bool {
	return errors.Is(b.Err, backup.ErrFormat) || errors.Is(b.Err, backup.ErrDamaged)
}

// ListBackups returns the objects below a folder whose names end with .tumbler.
func (b *Bucket) ListBackups(ctx context.Context, folder string) (all []Object, err error) {
	prefix := asPrefix(folder)
	err = b.eachPageBelow(ctx, url.Values{"list-type": {"2"}, "prefix": {prefix}}, "ListBucketResult", func(page document) {
		all = append(all, page.Contents...)
	})
	if err != nil {
		return nil, err
	}
	return slices.DeleteFunc(all, func(o Object) bool {
		return !strings.HasPrefix(o.Key, prefix) || !strings.HasSuffix(o.Key, backup.Suffix)
	}), nil
}

// Recent describes the most recent of the wanted backups in each folder below a folder.
func (b *Bucket) Recent(ctx context.Context, folder string, isWanted func(key string) bool) ([]Backup, error) {
	all, err := b.ListBackups(ctx, folder)
	return b.Describe(ctx, candidatesAmong(slices.DeleteFunc(all, func(o Object) bool { return !isWanted(o.Key) }))...), err
}

// InDirectory describes the wanted files in a directory, as if their paths were keys in a bucket.
func InDirectory(dir string, isWanted func(path string) bool) (all []Backup, err error) {
	entries, err := os.ReadDir(dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	for _, e := range entries {
		found := Backup{Object: Object{Key: filepath.Join(dir, e.Name())}}
		if !e.Type().IsRegular() || !isWanted(found.Key) {
			continue
		}
		var file *backup.File
		if file, found.Err = backup.Open(found.Key); found.Err == nil {
			found.Manifest, found.Digest = file.Manifest, file.Digest
			_ = file.Close() // it was only read
		}
		all = append(all, found)
	}
	return all, err
}

// Describe reads the manifests of objects, and not the rest of them.
func (b *Bucket) Describe(ctx context.Context, objects ...Object) []Backup {
	all, running := make([]Backup, len(objects)), make(chan struct{}, parallelReads)
	var reads sync.WaitGroup
	for i, o := range objects {
		running <- struct{}{}
		reads.Go(func() {
			defer func() { <-running }()
			all[i].Object = o
			all[i].Manifest, all[i].Digest, all[i].Err = backup.ReadManifest(objectReader{ctx, b, o.Key}, o.Size)
		})
	}
	reads.Wait()
	return all
}

// objectReader reads parts of an object, each with one request.
type objectReader struct {
	ctx    context.Context
	bucket *Bucket
	key    string
}

func (r objectReader) ReadAt(p []byte, offset int64) (int, error) {
	if len(p) == 0 {
		return 0, nil
	}
	answer, err := r.bucket.do(r.ctx, request{method: http.MethodGet, key: r.key, header: http.Header{
		"Range": {fmt.Sprintf("bytes=%d-%d", offset, offset+int64(len(p))-1)},
	}})
	if err != nil {
		return 0, err
	}
	defer answer.Body.Close()
	if answer.StatusCode != http.StatusPartialContent && offset > 0 {
		return 0, fmt.Errorf("%s does not send parts of objects: use a service that supports the header Range", r.bucket.endpoint.Host)
	}
	return io.ReadFull(answer.Body, p)
}
