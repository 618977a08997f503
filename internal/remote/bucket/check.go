package bucket

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
)

// Check tries what a node and a restore do, with two small objects in a folder, and deletes them.
// It returns an error if the bucket cannot keep backups, and a warning for each lesser problem.
func (b *Bucket) Check(ctx context.Context, folder string) (warnings []string, err error) {
	key, content := asPrefix(folder)+"check-"+rand.Text(), []byte("Tumbler has tried this bucket. You can delete this object.\n")
	warn := func(consequence string, err error) {
		if err != nil {
			warnings = append(warnings, consequence+": "+err.Error())
		}
	}
	remove := func(key string) error {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), abortTimeout)
		defer cancel()
		return b.Delete(ctx, key)
	}
	// A wrong endpoint shows best in a list, and nothing is written there.
	if _, err := b.List(ctx, key); err != nil {
		return nil, fmt.Errorf("listing %s: %w", b.URL(folder), err)
	}
	if err := b.Create(ctx, key, sectionOf(content), sha256.Sum256(content)); err != nil {
		return nil, fmt.Errorf("writing %s: %w", b.URL(key), err)
	}
	if err := b.checkObject(ctx, key, content); err != nil {
		warn(b.URL(key)+" stays", remove(key))
		return warnings, fmt.Errorf("reading %s: %w", b.URL(key), err)
	}
	inParts := key + "-parts"
	if err = b.createInParts(ctx, inParts, sectionOf(content)); err == nil {
		warn("the parts of interrupted uploads will stay", b.checkAbort(ctx, inParts))
		err = b.checkObject(ctx, inParts, content)
	}
	warn("uploads in parts fail, and large backups need them", err)
	warn("old backups will pile up, and "+b.URL(key)+"* stays", cmp.Or(remove(key), remove(inParts)))
	if hidden, _ := b.ListHidden(ctx, key); len(hidden) > 0 || errors.Is(b.checkObject(ctx, key, content), ErrHidden) {
		warnings = append(warnings, "the bucket keeps deleted backups, with their master keys: make sure that a lifecycle rule removes old versions")
	}
	return warnings, ctx.Err()
}

// checkObject returns an error unless the service lists an object, and sends a range of it.
func (b *Bucket) checkObject(ctx context.Context, key string, content []byte) error {
	found := make([]byte, len(content)-1)
	if _, err := (objectReader{ctx, b, key}).ReadAt(found, 1); err != nil {
		return err
	}
	all, err := b.List(ctx, key)
	if err == nil && (!bytes.Equal(found, content[1:]) || !slices.ContainsFunc(all, func(o Object) bool { return o.Key == key })) {
		return errors.New("the service has changed the object, or does not list it: check the endpoint")
	}
	return err
}

// checkAbort begins an upload, and finds and aborts it as a node does after a crash.
func (b *Bucket) checkAbort(ctx context.Context, key string) error {
	u, err := b.beginUpload(ctx, key+"-aborted")
	if err != nil {
		return err
	}
	aborted, err := b.abortUploads(ctx, key, func(other string) bool { return other == u.Key })
	if aborted > 0 {
		return err
	}
	return cmp.Or(err, b.abort(ctx, u), errors.New("the service does not list uploads by a prefix: make sure that it removes old ones by itself"))
}
