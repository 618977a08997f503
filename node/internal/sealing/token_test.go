package sealing

import (
	"fmt"
	"net/http"
	"testing"
	"time"
)

func TestWhatIsLeftOfAToken(t *testing.T) {
	const day, none = 86400, -1
	now := time.Unix(1_800_000_000, 0)
	for name, c := range map[string]struct {
		age        int64
		lookup     string
		renewed    int // the lease that renew-self grants; 0: it is refused
		lease, end int
		isDue      bool
	}{
		"without an end":        {day, `"ttl":0`, 0, 0, none, false},
		"periodic":              {99 * day, `"ttl":60,"creation_ttl":3600,"period":3600,"renewable":true`, 3600, 3600, none, false},
		"with a shorter period": {99 * day, `"ttl":60,"creation_ttl":7200,"period":3600,"renewable":true`, 3600, 3600, none, false},
		"default, new":          {day, `"ttl":2678400,"creation_ttl":2764800,"renewable":true`, 31 * day, 31 * day, 31 * day, false},
		"default, old":          {22 * day, `"ttl":864000,"creation_ttl":2764800,"renewable":true`, 10 * day, 10 * day, 10 * day, true},
		"with a maximum":        {80 * day, `"ttl":60,"period":3600,"explicit_max_ttl":7776000,"renewable":true`, 3600, 3600, 10 * day, true},
		"not renewable":         {30 * day, `"ttl":86400`, 0, day, day, true},
		"may not renew itself":  {30 * day, `"ttl":86400,"renewable":true`, 0, day, day, true},
		"of an agent":           {3000, `"ttl":600,"creation_ttl":3600,"renewable":true`, 600, 600, 600, false},
	} {
		life, err := renewToken(now, func(_, action string) (tokenAnswer, error) {
			switch {
			case action == "lookup-self":
				return decodeTokenAnswer(http.StatusOK, fmt.Appendf(nil, `{"data":{"creation_time":%d,%s}}`, now.Unix()-c.age, c.lookup))
			case c.renewed == 0:
				return decodeTokenAnswer(http.StatusForbidden, []byte(`{"errors":["permission denied"]}`))
			}
			return decodeTokenAnswer(http.StatusOK, fmt.Appendf(nil, `{"data":null,"auth":{"lease_duration":%d}}`, c.renewed))
		})
		want := now.Add(time.Duration(c.end) * time.Second)
		if c.end == none {
			want = time.Time{}
		}
		if life.Lease != time.Duration(c.lease)*time.Second || !life.End.Equal(want) || life.IsDue(now) != c.isDue ||
			(err != nil) != (name == "may not renew itself") {
			t.Errorf("%s: %+v, due: %t, %v", name, life, life.IsDue(now), err)
		}
	}
}

// FuzzTokenAnswer: no answer makes a lease negative, and only the status 200 describes a token.
func FuzzTokenAnswer(f *testing.F) {
	f.Add(200, `{"data":{"ttl":60,"renewable":true,"creation_time":1},"auth":{"lease_duration":4294967295}}`)
	f.Add(200, `{"data":{"ttl":-1}}`)
	f.Add(403, `{"data":{"ttl":60}}`)
	f.Fuzz(func(t *testing.T, status int, text string) {
		life, err := renewToken(time.Now(), func(string, string) (tokenAnswer, error) { return decodeTokenAnswer(status, []byte(text)) })
		if life.Lease < 0 || err == nil && status != http.StatusOK {
			t.Errorf("%d %q is read as %+v", status, text, life)
		}
	})
}
