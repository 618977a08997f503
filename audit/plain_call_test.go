package audit

import (
	"bytes"
	"reflect"
	"testing"
	"time"
)

// FuzzAPlainCallIsWhatPackageJSONWrites sets one field of an Event at a time, so it also notices a new field that appendPlainCall leaves out.
func FuzzAPlainCallIsWhatPackageJSONWrites(f *testing.F) {
	for _, text := range []string{"", "keys.wrap <&>", `"`, `\`, "\n", "\u2028", "\xff"} {
		f.Add(text, int64(len(text)))
	}
	f.Fuzz(func(t *testing.T, text string, number int64) {
		for i := range reflect.TypeFor[Event]().NumField() {
			line := &Line{Number: uint64(number), Time: time.Unix(number, number).UTC(), MachineTime: number == 3, Call: new(Event)}
			switch field := reflect.ValueOf(line.Call).Elem().Field(i); field.Kind() {
			case reflect.String:
				field.SetString(text)
			case reflect.Slice:
				field.Set(reflect.ValueOf([]string{text}))
			default:
				field.SetInt(number)
			}
			library := newCodec()
			err := library.encoder.Encode(line)
			if plain, ok := appendPlainCall(nil, line); ok && (err != nil || !bytes.Equal(plain, library.text.Bytes())) {
				t.Errorf("the line is %s instead of %s, error %v", plain, &library.text, err)
			}
		}
	})
}
