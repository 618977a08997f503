package managedkeys

import (
	"bytes"
	"compress/gzip"
	"errors"
	"net/http/httptest"
	"net/url"
	"testing"

	"tumbler/internal/service/route"
	"tumbler/internal/service/route/routetest"
	"tumbler/kms"
	"tumbler/orchestrator"
)

// FuzzBodies checks that an accepted body has only known fields, and encodes to a body with the
// same content.
func FuzzBodies(f *testing.F) {
	for _, body := range []string{
		`{"name":"a","dual_control":true}`, `{"vault":{"id":"a"},"type":"aws_kms","groups":["a"],"aws_region":"a"}`, `{"label":"a","activation_date":"2030-01-02"}`,
		`{"key":{"size":"256","rotation_period":""},"keystores":[{"group":"a"}]}`, `{"template_name":"a","label_tags":[{"name":"a","value":"b"}]}`,
	} {
		f.Add(body)
	}
	p := Protocol(nil, "", nil)
	f.Fuzz(func(t *testing.T, body string) {
		routetest.CheckRoundTrip[v4NewVault](t, p, body)
		routetest.CheckRoundTrip[v4NewKeystore](t, p, body)
		routetest.CheckRoundTrip[v4NewTemplate](t, p, body)
		routetest.CheckRoundTrip[v4NewKey](t, p, body)
		routetest.CheckRoundTrip[v4KeyChange](t, p, body)
	})
}

// FuzzListQueries checks that every query is refused as a bad one, or selects a page of at most its
// limit.
func FuzzListQueries(f *testing.F) {
	for _, query := range []string{
		"limit=2&offset=1&sort=-label,size", "offset=2147483647", "size_min=1&size_max=x", "created_at=2030-01-02&rotated_at_min=0000-01-01T00:00:00.5Z",
		"state=active,&pending=true", "sort=,", "template.name=&referenced_keystores[].type=cca",
	} {
		f.Add(query)
	}
	f.Fuzz(func(t *testing.T, query string) {
		values, _ := url.ParseQuery(query)
		wanted, err := parseSelection(&route.Query{Values: values}, keyColumns)
		if err != nil {
			if !errors.Is(err, kms.ErrBadQuery) {
				t.Fatal(err)
			}
			return
		}
		key := versionInUse(&orchestrator.Key{Bits: 256, InUse: 1})
		if page := selectFrom([]managedVersion{key, key, key}, wanted); len(page.Rows) != min(wanted.Limit, max(page.Total-wanted.Offset, 0)) {
			t.Errorf("the page has %d of %d keys", len(page.Rows), page.Total)
		}
	})
}

func TestCompressedBodyHasTheSameLimit(t *testing.T) {
	var small bytes.Buffer
	w := gzip.NewWriter(&small)
	_, err := w.Write(append(bytes.Repeat([]byte(" "), 1000), "{}"...))
	if err := errors.Join(err, w.Close()); err != nil {
		t.Fatal(err)
	}
	for limit, want := range map[int64]error{1001: kms.ErrBodyTooLarge, 1002: nil} {
		r := httptest.NewRequest("POST", prefix+"vaults", bytes.NewReader(small.Bytes()))
		r.Header.Set("Content-Encoding", "gzip")
		decompress(r, limit)
		if err := Protocol(nil, "", nil).DecodeBody(r, route.RequiredBody, new(v4NewVault)); !errors.Is(err, want) {
			t.Errorf("with a limit of %d bytes, the error is %v", limit, err)
		}
	}
}
