// Package yamlerror words the errors of the YAML decoder for people who do not know Go.
package yamlerror

import (
	"errors"
	"reflect"
	"time"

	"github.com/goccy/go-yaml"
	"github.com/goccy/go-yaml/token"
)

// Plain returns an error for yaml.FormatError. If err names a type of Go, the result names the key
// and the kind of value that it needs. It does not quote the value, which may be a secret.
func Plain(err error) error {
	if wrong, ok := errors.AsType[*yaml.TypeError](err); ok {
		return at(wrong.Token, "must be "+describe(wrong.DstType))
	}
	if wrong, ok := errors.AsType[*yaml.OverflowError](err); ok {
		return at(wrong.Token, "is negative or too large")
	}
	return err
}

// at returns an error about the value that begins at a token.
func at(value *token.Token, problem string) error {
	subject := "the value"
	if value != nil && value.PreviousType() == token.MappingValueType && value.Prev.Prev != nil {
		subject += " of " + value.Prev.Prev.Value
	}
	return &yaml.SyntaxError{Message: subject + " " + problem, Token: value}
}

func describe(t reflect.Type) string {
	switch zero := reflect.Zero(t); {
	case t.Kind() == reflect.Pointer:
		return describe(t.Elem())
	case t.ConvertibleTo(reflect.TypeFor[time.Duration]()) && t.Name() == "Duration":
		return "a duration with its unit, such as 90s or 24h"
	case zero.CanInt(), zero.CanUint():
		return "a whole number, without a unit"
	case t.Kind() == reflect.Bool:
		return "true or false"
	case t.Kind() == reflect.String:
		return "one text, not a list or a section"
	case t.Kind() == reflect.Slice:
		return "a list, such as [a, b]"
	}
	return "a section with keys"
}
