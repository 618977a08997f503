package recordlist

import (
	"fmt"
	"slices"
	"testing"

	"github.com/fxamacker/cbor/v2"
	"github.com/stretchr/testify/require"

	"tumbler/internal/format/ttlv"
)

type fields = map[int]any

var (
	keyBody, _ = cbor.Marshal(fields{
		3: fields{1: 1_999_999}, 4: fields{1: 2_000_000}, 10: Value{1}, 13: "active", 18: []fields{{4: true}, {}}, 21: 2, 99: "unknown",
		22: []fields{{1: Value{2}, 8: true}, {1: Value{2}, 4: true, 6: 1, 8: true}},
	})
	objectBody, _ = cbor.Marshal(fields{2: fields{ckaLabel: []byte("a"), ckaPrivate: []byte{0}, 0x11: []byte("value")}})
	kmipBody, _   = cbor.Marshal(fields{5: fields{1: 1_999_999_999}, 3: ttlv.Structure(ttlv.TemplateAttribute,
		ttlv.Structure(ttlv.Attribute, ttlv.Text(ttlv.AttributeName, "Activation Date"), ttlv.Date(ttlv.AttributeValue, 1)),
		ttlv.Structure(ttlv.Attribute, ttlv.Text(ttlv.AttributeName, "Deactivation Date"), ttlv.Date(ttlv.AttributeValue, 2)),
	).Encode()})
)

// Stored lists have these places, so they must never change.
func TestPlacesStayTheSame(t *testing.T) {
	require.Equal(t, "ba7816bf8f01cfea414140de5dae2223", fmt.Sprintf("%x", Digest("abc")))
	times := []Place{{By: 3, Time: "\x80\x00\x00\x00\x00\x00\x00\x01"}, {By: 4, Time: "\x80\x00\x00\x00\x00\x00\x00\x02"}}
	require.Equal(t, times, OfVaultEntry(keyBody))
	require.Equal(t, append(times, Place{By: 13}), OfTemplate(keyBody))
	require.Equal(t, slices.Concat(times, []Place{
		{By: 5, Time: string(make([]byte, 8))}, {By: 7, Value: Digest("active")}, {By: 8, Value: Value{1}}, {By: 9, Value: Value{2}}, {By: 12}, {By: 11},
	}), OfManagedKey(keyBody))
	require.Equal(t, []Place{{By: 6, Value: Digest("\x00\x00\x00\x00\x00\x00\x00\x03a")}, {By: 6}}, OfObject(objectBody))
	require.Equal(t, []Place{{By: 6, Value: Value{1, 0, 0, 0, 2}}, {By: 6, Value: Value{1, 0, 0, 0, 3}}, {By: 6}}, OfKMIPObject(kmipBody))
}

// FuzzPlaces checks that no body is twice in a list, whose counter would then be wrong.
func FuzzPlaces(f *testing.F) {
	for _, body := range [][]byte{keyBody, objectBody, kmipBody, keyBody[:20], nil} {
		f.Add(body)
	}
	f.Fuzz(func(t *testing.T, body []byte) {
		for _, places := range [][]Place{OfVaultEntry(body), OfTemplate(body), OfManagedKey(body), OfObject(body), OfKMIPObject(body)} {
			for i, p := range places {
				require.Equal(t, i, slices.Index(places, p))
				require.Equal(t, p.By.IsTime(), len(p.Time) == TimeSize)
			}
		}
	})
}
