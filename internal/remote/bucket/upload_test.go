package bucket

import (
	"fmt"
	"net/http"
	"testing"
)

func TestPartsStayWithinTheLimitsOfS3(t *testing.T) {
	for _, size := range []int64{PartSize + 1, 6 << 30, maxParts*PartSize + 1, 5 << 40} {
		if part := partSizeFor(size); part < 5<<20 || part > 5<<30 || part*10_000 < size {
			t.Errorf("%d bytes have parts of %d", size, part)
		}
	}
}

func TestOnlyOwnUploadsAreAbortedIfTheServiceIgnoresThePrefix(t *testing.T) {
	b := mock(t, func(w http.ResponseWriter, r *http.Request) {
		const page = "<ListMultipartUploadsResult><Upload><Key>%s</Key><UploadId>1</UploadId></Upload>%s</ListMultipartUploadsResult>"
		switch query := r.URL.Query(); {
		case r.Method == http.MethodDelete:
			if r.RequestURI != "/backups/own/a?uploadId=1" {
				t.Error("deleted ", r.RequestURI)
			}
		case query.Get("key-marker") == "k" && query.Get("upload-id-marker") == "u":
			fmt.Fprintf(w, page, "own/a", "<Upload><Key>own/without-id</Key></Upload>")
		default:
			fmt.Fprintf(w, page, "owner/a", "<IsTruncated>true</IsTruncated><NextKeyMarker>k</NextKeyMarker><NextUploadIdMarker>u</NextUploadIdMarker>")
		}
	})
	if aborted, err := b.AbortUploads(t.Context(), "own"); aborted != 1 || err != nil {
		t.Errorf("aborted %d: %v", aborted, err)
	}
	if _, err := b.AbortUploads(t.Context(), ""); err == nil {
		t.Error("the uploads of a whole bucket must stay")
	}
}
