package bucket

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"

	"tumbler/backup"
)

// parallelReads is how many manifests Describe reads at the same time.
const parallelReads = 8

// Backup is an object with its manifest.
type Backup struct {
	Object
	Manifest backup.Manifest
	Digest   backup.Digest
	Err      error // why the manifest could not be read
}

// IsInvalid reports whether the service has sent the object, and it is no readable backup.
func (b Backup) IsInvalid() bool {
	return errors.Is(b.Err, backup.ErrFormat) || errors.Is(b.Err, backup.ErrDamaged)
}

// ListBackups returns the objects below a folder whose names end with .tumbler.
func (b *Bucket) ListBackups(ctx context.Context, folder string) ([]Object, error) {
	all, err := b.List(ctx, asPrefix(folder))
	return slices.DeleteFunc(all, func(o Object) bool { return !strings.HasSuffix(o.Key, backup.Suffix) }), err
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
