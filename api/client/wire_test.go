package client

import (
	"bytes"
	"encoding/json"
	"errors"
	"flag"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"reflect"
	"testing"
	"time"
)

var update = flag.Bool("update", false, "write the golden files: a change in them is a change of the wire format")

// wireTypes returns the JSON types of the administration interface. The key of each is the name of
// its golden file.
func wireTypes() map[string]any {
	return map[string]any{
		"certificates": &Certificates{}, "revoke_request": &RevokeRequest{}, "revoke_result": &RevokeResult{},
		"take_keys_request": &TakeKeysRequest{}, "taken_keys": &TakenKeys{}, "accept_request": &AcceptRequest{},
		"set_site_policy_request": &SetSitePolicyRequest{}, "site_policy_result": &SitePolicyResult{},
		"status": &Status{}, "members": &Members{}, "bootstrapped": &BootstrapResult{}, "join_request": &JoinRequest{},
		"remove_request": &RemoveMemberRequest{}, "transfer_request": &TransferLeaderRequest{}, "done": &Result{},
		"digest_report": &DigestReport{}, "log": &Log{}, "tokens": &Tokens{}, "create_token_request": &CreateTokenRequest{},
		"created_token": &CreatedToken{}, "units": &Units{}, "unit_answer": &UnitResult{},
		"set_administrators_request": &SetAdministratorsRequest{}, "order_context": &OrderContext{},
		"zeroize_request": &ZeroizeRequest{}, "zeroized": &ZeroizeResult{},
		"submit_order_request": &SubmitOrderRequest{}, "submitted_order": &SubmittedOrder{},
		"approval_request": &ApprovalRequest{}, "dry_run": &DryRun{}, "rotation_status": &RotationStatus{},
		"rotations": &Rotations{}, "receipt": &Receipt{}, "api_keys": &APIKeys{},
		"finalize_upgrade_request": &FinalizeUpgradeRequest{},
		"notifications":            &Notifications{}, "dismiss_request": &DismissRequest{}, "webhooks": &Webhooks{},
		"create_api_key_request": &CreateAPIKeyRequest{}, "created_api_key": &CreatedAPIKey{}, "error": &ErrorBody{}, "overview": &Overview{},
	}
}

func TestWireTypesMatchGoldenFiles(t *testing.T) {
	for name, value := range wireTypes() {
		t.Run(name, func(t *testing.T) {
			count := 0
			fill(reflect.ValueOf(value).Elem(), &count)
			got, err := json.MarshalIndent(value, "", "  ")
			if err != nil {
				t.Fatal(err)
			}
			got = append(got, '\n')
			file := filepath.Join("testdata", "wire", name+".json")
			if *update {
				if err := os.WriteFile(file, got, 0o644); err != nil {
					t.Fatal(err)
				}
			}
			want, err := os.ReadFile(file)
			if err != nil {
				t.Fatalf("%v: run the test with -update after a change of the wire format", err)
			}
			if !bytes.Equal(got, want) {
				t.Errorf("%s changed on the wire:\n%s\nwant\n%s", name, got, want)
			}
			back := reflect.New(reflect.TypeOf(value).Elem())
			decoder := json.NewDecoder(bytes.NewReader(want))
			decoder.DisallowUnknownFields()
			if err := decoder.Decode(back.Interface()); err != nil {
				t.Fatal(err)
			}
			again, err := json.MarshalIndent(back.Interface(), "", "  ")
			if err != nil {
				t.Fatal(err)
			}
			if !bytes.Equal(append(again, '\n'), want) {
				t.Errorf("%s changes when it is decoded and encoded again:\n%s", name, again)
			}
		})
	}
}

func TestEveryGoldenFileHasItsType(t *testing.T) {
	files, err := filepath.Glob(filepath.Join("testdata", "wire", "*.json"))
	if err != nil {
		t.Fatal(err)
	}
	types := wireTypes()
	for _, file := range files {
		name := filepath.Base(file[:len(file)-len(".json")])
		if types[name] == nil {
			t.Errorf("%s belongs to no wire type: remove it", file)
		}
	}
}

// fill sets every field to a different value, so that the golden file has all fields.
func fill(v reflect.Value, count *int) {
	*count++
	n := *count
	switch v.Interface().(type) {
	case time.Time:
		v.Set(reflect.ValueOf(time.Date(2026, 1, 2, 3, 4, n%60, 0, time.UTC)))
		return
	case json.RawMessage:
		v.Set(reflect.ValueOf(json.RawMessage(`{"order":"AQID"}`)))
		return
	case []byte:
		v.SetBytes([]byte{byte(n), 2, 3})
		return
	}
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			if v.Type().Field(i).Tag.Get("json") != "-" {
				fill(v.Field(i), count)
			}
		}
	case reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		fill(v.Elem(), count)
	case reflect.Slice:
		v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		fill(v.Index(0), count)
	case reflect.String:
		v.SetString("s" + string(rune('a'+n%26)))
	case reflect.Bool:
		v.SetBool(true)
	case reflect.Int, reflect.Int64:
		v.SetInt(int64(n))
	case reflect.Uint32, reflect.Uint64:
		v.SetUint(uint64(n))
	case reflect.Float64:
		v.SetFloat(float64(n) + 0.5)
	default:
		panic("a wire type has a field of kind " + v.Kind().String())
	}
}

// FuzzErrorResponses checks that every answer that is not a success becomes an Error or a KMSError
// with a message.
func FuzzErrorResponses(f *testing.F) {
	f.Add(409, []byte(`{"error":{"code":"order_open","message":"an order is open"}}`))
	f.Add(409, []byte(`{"resources":[{"errorMsg":"no","reasons":[{"code":"X","message":"y","status":409}]}]}`))
	f.Add(400, []byte(`{"errorCode":"X","errorMessage":"y"}`))
	f.Add(409, []byte(`{"errors":[{"code":"X","message":"y","target":{"type":"approval","name":"z"}}]}`))
	f.Add(403, []byte(`{"errors":["permission denied (TOKEN_EXPIRED_ERR)"]}`))
	f.Add(502, []byte("<html>"))
	f.Add(409, []byte(`{"error":{"code":"order_open"}}`))
	f.Add(400, []byte(`{"errors":[""]}`))
	f.Fuzz(func(t *testing.T, status int, body []byte) {
		answer := &http.Response{StatusCode: status, Request: httptest.NewRequest("POST", "https://node-1:8443/", nil)}
		if err := new(Error); !errors.As(decodeAdminError(answer, body), &err) || err.Code == "" || err.Status != status || err.Message == "" {
			t.Errorf("%d with %q: %+v", status, body, err)
		}
		for _, refusal := range []func(*http.Response, []byte) error{decodeKMSError, decodeTokenError, decodeVaultError} {
			if err := new(KMSError); !errors.As(refusal(answer, body), &err) || err.Status != status || err.Message == "" {
				t.Errorf("%d with %q: %+v", status, body, err)
			}
		}
		if err := new(KMSError); !errors.As(decodeTransitError(answer, body), &err) || err.Status != status && err.Status != http.StatusUnauthorized || err.Message == "" {
			t.Errorf("%d with %q: %+v", status, body, err)
		}
	})
}

// FuzzResponses checks that an accepted answer encodes to the same JSON again. Unknown fields are
// allowed, since a later release may have more.
func FuzzResponses(f *testing.F) {
	f.Add([]byte(`{"state":"rewrapped","partitions":[{}],"units":[{"number":1}],"order":"ab"}`))
	f.Add([]byte(`{"members":[{"number":1,"alive":true}],"cluster":{"feature_level":3}}`))
	f.Add([]byte(`{"metadata":{"collectionTotal":1},"resources":[{"id":"x","name":"orders","payload":"AAAA"}]}`))
	f.Fuzz(func(t *testing.T, body []byte) {
		checkRoundTrip[Status](t, body)
		checkRoundTrip[Members](t, body)
		checkRoundTrip[Units](t, body)
		checkRoundTrip[OrderContext](t, body)
		checkRoundTrip[RotationStatus](t, body)
		checkRoundTrip[Receipt](t, body)
		checkRoundTrip[DigestReport](t, body)
		checkRoundTrip[Log](t, body)
		checkRoundTrip[APIKeys](t, body)
		checkRoundTrip[Tokens](t, body)
		checkRoundTrip[Rotations](t, body)
		checkRoundTrip[Notifications](t, body)
		checkRoundTrip[Webhooks](t, body)
		checkRoundTrip[Overview](t, body)
		checkRoundTrip[collection[Key]](t, body)
		checkRoundTrip[collection[InstancePolicy]](t, body)
		checkRoundTrip[collection[Registration]](t, body)
		checkRoundTrip[ImportToken](t, body)
		checkRoundTrip[Vault](t, body)
		checkRoundTrip[Keystore](t, body)
		checkRoundTrip[Template](t, body)
		checkRoundTrip[ManagedKey](t, body)
		checkRoundTrip[Approval](t, body)
		if _, next, err := decodeCursorPage[ManagedKey](map[string]json.RawMessage{"keys": []byte("[]"), "next_cursor": body}, "keys"); err == nil && !json.Valid(body) {
			t.Errorf("%q is read as %q", body, next)
		}
		if page, _, err := decodePage[ManagedKey](map[string]json.RawMessage{"keys": body, "total_count": []byte("1")}, "keys"); err == nil && !json.Valid(body) {
			t.Errorf("%q is read as %+v", body, page)
		}
	})
}

func checkRoundTrip[T any](t *testing.T, body []byte) {
	t.Helper()
	var first, second T
	if json.Unmarshal(body, &first) != nil {
		return
	}
	written, err := json.Marshal(first)
	if err != nil {
		t.Fatalf("%q is read as %+v, which cannot be written: %v", body, first, err)
	}
	err = json.Unmarshal(written, &second)
	if again, failed := json.Marshal(second); err != nil || failed != nil || string(again) != string(written) {
		t.Errorf("%q is written as %s, and that as %s, %v", body, written, again, err)
	}
}
