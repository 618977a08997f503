package bucket

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/url"
	"slices"
	"strings"

	"tumbler/internal/format/increment"
)

// Names implements increment.Place.
func (b *Bucket) Names(ctx context.Context, folder string) (names []string, err error) {
	err = b.eachPage(ctx, url.Values{"list-type": {"2"}, "prefix": {asPrefix(folder)}, "delimiter": {"/"}}, "ListBucketResult", func(page document) {
		for _, o := range page.Contents {
			page.Folders = append(page.Folders, o.Key)
		}
		for _, key := range page.Folders {
			name, _, _ := strings.Cut(strings.TrimPrefix(key, asPrefix(folder)), "/")
			names = append(names, name)
		}
	})
	if err != nil {
		return nil, fmt.Errorf("listing %s: %w", b.URL(folder), err)
	}
	slices.Sort(names)
	return slices.Compact(names), nil
}

// Read implements increment.Place.
func (b *Bucket) Read(ctx context.Context, key string) ([]byte, error) {
	body, _, err := b.Get(ctx, key)
	if errors.Is(err, ErrNotFound) {
		return nil, fmt.Errorf("%w (%w)", err, fs.ErrNotExist)
	} else if err != nil {
		return nil, err
	}
	defer body.Close()
	return io.ReadAll(io.LimitReader(body, increment.MaxSize+1))
}

// Write implements increment.Place.
func (b *Bucket) Write(ctx context.Context, key string, content []byte) error {
	return b.createWhole(ctx, key, io.NewSectionReader(bytes.NewReader(content), 0, int64(len(content))), sha256.Sum256(content))
}
