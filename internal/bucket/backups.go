package bucket

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"path"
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
	if folder = strings.TrimSuffix(folder, "/"); folder != "" {
		folder += "/"
	}
	all, err := b.List(ctx, folder)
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

// candidates is how many objects of each folder Newest examines, by name and again by the time of
// the upload. The two orders come from different clocks, and one of them may have been wrong.
const candidates = 4

// Newest returns the backup below a folder that is latest in the log of the latest incarnation. It
// also returns the candidates that are no readable backups, and may have been newer. It fails if
// the service does not send a candidate, or if there are backups of several instances.
func (b *Bucket) Newest(ctx context.Context, folder string) (newest Backup, invalid []Backup, err error) {
	all, err := b.ListBackups(ctx, folder)
	if err != nil {
		return newest, nil, err
	}
	var chosen []Object
	for _, newerFirst := range []func(x, y Object) int{
		func(x, y Object) int { return cmp.Compare(y.Key, x.Key) },
		func(x, y Object) int { return y.LastModified.Compare(x.LastModified) },
	} {
		slices.SortStableFunc(all, newerFirst)
		seen := map[string]int{}
		for _, o := range all {
			if seen[path.Dir(o.Key)]++; seen[path.Dir(o.Key)] <= candidates && !slices.Contains(chosen, o) {
				chosen = append(chosen, o)
			}
		}
	}
	for _, found := range b.Describe(ctx, chosen...) {
		m, best := found.Manifest, newest.Manifest
		switch {
		case found.IsInvalid():
			invalid = append(invalid, found)
		case errors.Is(found.Err, ErrNotFound): // its node has just deleted it
		case found.Err != nil:
			return Backup{}, nil, fmt.Errorf("reading %s: %w", b.URL(found.Key), found.Err)
		case newest.Key != "" && m.Instance != best.Instance:
			return Backup{}, nil, fmt.Errorf("there are backups of several instances, such as %s and %s: give a longer prefix, or one object",
				b.URL(newest.Key), b.URL(found.Key))
		case cmp.Or(cmp.Compare(m.Incarnation, best.Incarnation), cmp.Compare(m.Index, best.Index), cmp.Compare(m.CreatedAt, best.CreatedAt)) > 0:
			newest = found
		}
	}
	if newest.Key == "" {
		return newest, invalid, fmt.Errorf("there is no readable backup (*%s) below this prefix: check the URL", backup.Suffix)
	}
	return newest, invalid, nil
}
