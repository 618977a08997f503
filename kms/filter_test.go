package kms_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"tumbler/kms"
)

func TestFilter(t *testing.T) {
	c := newTestService(t) // the time is 2026-05-04T03:02:01Z
	c.advance(1500 * time.Microsecond)
	rotated := c.mustCreate(kms.NewKey{Name: "rotated"})
	c.advance(time.Minute)
	c.mustCreate(kms.NewKey{Name: "standard", Extractable: true})
	c.mustCreate(kms.NewKey{Name: "expired", Expires: c.cluster.Now().Add(time.Second)})
	c.mustDelete(c.mustCreate(kms.NewKey{Name: "deleted"}).ID)
	c.advance(time.Minute)
	c.must(c.service.Rotate(t.Context(), c.writer, rotated.ID, nil, nil))
	for filter, want := range map[string]string{
		``:                           "expired rotated standard",
		` state=1 extractable=false`: "rotated",
		`creationDate=2026-05-04 extractable=true lastUpdateDate=lte:2026-05-04`: "standard",
		`state=3,5`: "deleted expired",
		`creationDate="2026-05-04T03:02:01.001Z"`:                                         "rotated",
		`creationDate=gt:"2026-05-04T05:02:01.001+02:00"`:                                 "expired standard",
		`creationDate=gte:2026-05-04 creationDate=lt:"2026-05-04T03:03:00Z"`:              "rotated",
		`lastRotateDate=none expirationDate=none`:                                         "standard",
		`lastRotateDate=lte:"2027-01-01"`:                                                 "rotated",
		`deletionDate=gt:"2026-01-01"`:                                                    "deleted",
		`lastUpdateDate=gt:"2026-05-04T03:04:00Z" expirationDate=lt:2030-01-01T00:00:00Z`: "",
	} {
		keys, err := c.list(c.reader, kms.ListOptions{Filter: filter})
		var names []string
		for _, k := range keys {
			names = append(names, k.Metadata.Name)
		}
		if slices.Sort(names); err != nil || strings.Join(names, " ") != want {
			t.Errorf("%s selects %v, error %v; want %s", filter, names, err, want)
		}
	}
	for _, filter := range []string{"name=a", "state=", "state=4", "extractable=1", "creationDate=", "creationDate=ne:2026-01-01", `creationDate="2026-01-01`, "state"} {
		wantError(t, errorOf(c.list(c.reader, kms.ListOptions{Filter: filter})), kms.ErrBadQuery)
	}
	err := errorOf(c.list(c.reader, kms.ListOptions{Filter: "state=active"}))
	if err == nil || !strings.Contains(err.Error(), "1 (active)") {
		t.Errorf("the error does not explain the numbers: %v", err)
	}
}
