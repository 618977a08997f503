package kmip_test

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	ovh "github.com/ovh/kmip-go"
	_ "github.com/ovh/kmip-go/payloads" // registers the operations
	ovhttlv "github.com/ovh/kmip-go/ttlv"

	"tumbler/internal/format/ttlv"
	"tumbler/internal/service/kmip"
)

// TestTheCasesOfOASISPass runs the test cases of the profiles of KMIP 1.4, from the files in the
// module ovh/kmip-go. It also runs those of the cryptographic profiles that have known answers.
func TestTheCasesOfOASISPass(t *testing.T) {
	f := newFixture(t)
	module := must(exec.Command("go", "list", "-m", "-f", "{{.Dir}}", "github.com/ovh/kmip-go").Output())
	dir := filepath.Join(strings.TrimSpace(string(module)), "kmiptest", "testdata", "v1.4")
	ran := 0
	for _, pattern := range []string{"SKLC-*", "SKFF-*", "SASED-*", "OMOS-*", "AKLC-*", "CS-BC-M-[456]-14.xml", "CS-BC-M-1[014]-14.xml"} {
		ids := map[string]string{}
		for _, path := range must(filepath.Glob(filepath.Join(dir, pattern))) {
			file := must(os.ReadFile(path))
			if bytes.Contains(file, []byte(`"DES3"`)) {
				continue
			}
			if pattern != "SASED-*" { // its third case goes on with the object of the second
				clear(ids)
			}
			ran++
			t.Run(filepath.Base(path), func(t *testing.T) { (&oasisCase{t: t, ids: ids, generated: map[string][]byte{}}).run(f, file) })
		}
	}
	if want := 4 + 9 + 3 + 2 + 4 + 6; ran != want {
		t.Errorf("%d cases have run, want %d", ran, want)
	}
}

type oasisCase struct {
	t         *testing.T
	ids       map[string]string // by variable
	generated map[string][]byte // the keys of this server, by those in the file; nil if the case registers its object
}

var (
	oasisMessage  = regexp.MustCompile(`(?s)<RequestMessage>.*?</RequestMessage>|<ResponseMessage>.*?</ResponseMessage>`)
	oasisVariable = regexp.MustCompile(`\$NOW([-+]\d+)?|\$UNIQUE_IDENTIFIER_\d`)
	oasisComment  = regexp.MustCompile(`(?s)<!--.*?-->`)
)

func (c *oasisCase) run(f fixture, file []byte) {
	if bytes.Contains(file, []byte(`"Register"`)) || bytes.Contains(file, []byte("SASED")) {
		c.generated = nil
	}
	messages := oasisMessage.FindAllString(oasisComment.ReplaceAllString(string(file), ""), -1)
	if len(messages) == 0 {
		c.t.Fatal("the file has no message")
	}
	for i := 0; i < len(messages); i += 2 {
		request, want := c.parse(messages[i], new(ovh.RequestMessage)), c.parse(messages[i+1], new(ovh.ResponseMessage))
		// The last response in OMOS-O-1-14 has another version than its request, which is a slip.
		want.Items[0].Items[0] = request.Field(ttlv.RequestHeader).Field(ttlv.ProtocolVersion)
		got := must(f.conn.Exchange(request.Encode()))
		if err := ovhttlv.UnmarshalTTLV(got.Encode(), new(ovh.ResponseMessage)); err != nil {
			c.t.Fatalf("the module cannot decode response %d: %v", i/2+1, err)
		}
		if problem := c.compare(got, want); problem != "" {
			c.t.Fatalf("response %d: %s. %s", i/2+1, problem, got.Field(ttlv.BatchItem).Field(ttlv.ResultMessage).Text())
		}
	}
}

// parse converts a message from XML. The module drops what it does not know, so parse counts the
// values.
func (c *oasisCase) parse(xml string, into any) ttlv.Item {
	xml = oasisVariable.ReplaceAllStringFunc(xml, func(variable string) string {
		if offset, isTime := strings.CutPrefix(variable, "$NOW"); isTime {
			seconds, _ := strconv.Atoi(offset)
			return time.Now().Add(time.Duration(seconds) * time.Second).Format(time.RFC3339)
		}
		if id, ok := c.ids[variable]; ok {
			return id
		}
		return variable
	})
	if err := ovhttlv.UnmarshalXML([]byte(xml), into); err != nil {
		c.t.Fatal(err)
	}
	item := must(ttlv.Decode(ovhttlv.MarshalTTLV(into)))
	if got, want := countValues(item), strings.Count(xml, ` value="`); got != want {
		c.t.Fatalf("the module has kept %d of the %d values in %s", got, want, xml)
	}
	return item
}

func countValues(item ttlv.Item) (n int) {
	if item.Type != ttlv.TypeStructure {
		return 1
	}
	for _, field := range item.Items {
		n += countValues(field)
	}
	return n
}

// compare returns how got differs from want. It allows what the profiles let vary (KMIP Profiles
// 1.4, section 4.1): ids, times, messages, generated keys, their digests and their generator, the
// order of attributes, and what Query lists beyond the profile.
func (c *oasisCase) compare(got, want ttlv.Item) string {
	switch {
	case got.Tag != want.Tag || got.Type != want.Type:
		return fmt.Sprintf("got %v of the type %v, want %v of the type %v", got.Tag, got.Type, want.Tag, want.Type)
	case want.Type == ttlv.TypeStructure:
		return c.compareFields(got, want)
	case want.Tag == ttlv.ResultMessage, want.Tag == ttlv.VendorIdentification:
		return ""
	case want.Tag == ttlv.DigestValue && len(got.Value) == len(want.Value):
		return ""
	case want.Type == ttlv.TypeDate && max(got.Int()-want.Int(), want.Int()-got.Int()) < 120:
		return ""
	case want.Type == ttlv.TypeText && strings.HasPrefix(want.Text(), "$"):
		c.ids[want.Text()] = got.Text()
		return ""
	case want.Tag == ttlv.KeyMaterial && c.generated != nil && len(got.Value) == len(want.Value):
		if c.generated[want.Text()] == nil {
			c.generated[want.Text()] = got.Value
		}
		want.Value = c.generated[want.Text()]
	}
	if !got.Equal(want) {
		return fmt.Sprintf("%v is %q, want %q", got.Tag, got.Value, want.Value)
	}
	return ""
}

func (c *oasisCase) compareFields(got, want ttlv.Item) string {
	if want.Field(ttlv.AttributeName).Text() == "Random Number Generator" && got.Field(ttlv.AttributeValue).Has(ttlv.RNGAlgorithm) {
		got.Items, want.Items = got.Items[:1], want.Items[:1]
	}
	if want.Has(ttlv.VendorIdentification) {
		const template kmip.ObjectType = 6 // deprecated since KMIP 1.3, and no case uses one
		want.Items = slices.DeleteFunc(want.Items, ttlv.Enum(ttlv.ObjectType, template).Equal)
		got.Items = slices.DeleteFunc(got.Items, func(f ttlv.Item) bool {
			return f.Type == ttlv.TypeEnumeration && !slices.ContainsFunc(want.Items, f.Equal)
		})
	}
	if want.Tag == ttlv.ResponsePayload {
		orderOf := func(f ttlv.Item) string {
			if f.Tag == ttlv.AttributeName || f.Tag == ttlv.Operation {
				return f.Text()
			}
			return f.Field(ttlv.AttributeName).Text()
		}
		for _, fields := range [][]ttlv.Item{got.Items, want.Items} {
			slices.SortStableFunc(fields, func(a, b ttlv.Item) int { return strings.Compare(orderOf(a), orderOf(b)) })
		}
	}
	for i := range min(len(got.Items), len(want.Items)) {
		if problem := c.compare(got.Items[i], want.Items[i]); problem != "" {
			return fmt.Sprintf("in %v: %s", want.Tag, problem)
		}
	}
	if len(got.Items) != len(want.Items) {
		return fmt.Sprintf("%v has %d fields, want %d", want.Tag, len(got.Items), len(want.Items))
	}
	return ""
}
