package core

import (
	"cmp"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"tumbler/fsm"
	"tumbler/label"
)

// Limits of IBM's interface, except MaxVersions, which is ours.
const (
	MaxStandardPayload = 7500 // bytes of a standard key, and of a plaintext to wrap
	MaxAliases         = 5    // aliases of a key
	MaxTags            = 30   // tags of a key
	MaxVersions        = 2000 // versions of a key, without trimmed ones
	MaxAAD             = 126  // strings of additional authenticated data for one wrap
	MaxAADLength       = 255  // characters in each of these strings
	DefaultPageSize    = 200
	MaxPageSize        = 5000

	ownerKMS    = "kms"     // owner in the blobs of clients' keys
	ownerSystem = "tumbler" // owner in the blobs of system internal keys
)

// checkLabel returns an error unless s has least to most characters and passes check, which is a
// function of package label. The error names the field.
func checkLabel(field, s string, least, most int, check func(string) error) error {
	if n := utf8.RuneCountInString(s); n < least || n > most {
		return ErrInvalidField.WithDetail("%s: %d characters; want %d to %d", field, n, least, most)
	}
	if err := check(s); err != nil {
		return ErrInvalidField.WithDetail("%s: %v", field, err)
	}
	return nil
}

// CheckAlias returns an error unless the alias has 2 to 90 characters, and only letters, digits, -
// and _. An alias must not look like the id of a key.
func CheckAlias(alias string) error {
	if n := len(alias); n < 2 || n > 90 {
		return ErrInvalidField.WithDetail("aliases: an alias has %d bytes; want 2 to 90", n)
	}
	for _, r := range alias {
		if !(r >= 'a' && r <= 'z' || r >= 'A' && r <= 'Z' || r >= '0' && r <= '9' || r == '-' || r == '_') {
			return ErrInvalidField.WithDetail("aliases: %q has other characters than letters, digits, - and _", Printable(alias))
		}
	}
	if _, isID := ParseID(alias); isID {
		return ErrInvalidField.WithDetail("aliases: %q looks like the id of a key; choose another alias", alias)
	}
	if alias == "registrations" {
		return ErrInvalidField.WithDetail("aliases: %q is the name of an endpoint below keys/; choose another alias", alias)
	}
	return nil
}

func checkRootPayload(n int) error {
	if n != 16 && n != 24 && n != 32 {
		return ErrInvalidField.WithDetail("payload: %d bytes; want 16, 24 or 32 for a root key", n)
	}
	return nil
}

func checkStandardPayload(field string, n int) error {
	if n < 1 || n > MaxStandardPayload {
		return ErrInvalidField.WithDetail("%s: %d bytes; want 1 to %d", field, n, MaxStandardPayload)
	}
	return nil
}

// CheckAAD returns an error if additional authenticated data exceeds its limits.
func CheckAAD(aad []string) error {
	if len(aad) > MaxAAD {
		return ErrInvalidField.WithDetail("aad: %d strings; want at most %d", len(aad), MaxAAD)
	}
	for _, s := range aad {
		if n := utf8.RuneCountInString(s); n > MaxAADLength {
			return ErrInvalidField.WithDetail("aad: a string has %d characters; want at most %d", n, MaxAADLength)
		}
	}
	return nil
}

// checkYear returns an error if end is after the year 2200. The state stores times in nanoseconds,
// which cannot express much later ones.
func checkYear(field string, end time.Time) error {
	if end.Year() > 2200 {
		return ErrInvalidField.WithDetail("%s: %s; want a time before 2201", field, end.Format(time.RFC3339))
	}
	return nil
}

// checkInFuture returns an error if end has passed. end is when a new key or role expires; the zero
// time means never.
func checkInFuture(field string, end, now time.Time) error {
	if !end.IsZero() && !end.After(now) {
		return ErrInvalidField.WithDetail("%s: %s has passed; want a later time", field, end.Format(time.RFC3339))
	}
	return nil
}

// checkPage checks the limit and offset of a page, in items. It returns limit, or DefaultPageSize
// if limit is 0.
func checkPage(limit, offset int) (int, error) {
	if limit == 0 {
		limit = DefaultPageSize
	}
	if limit < 1 || limit > MaxPageSize {
		return 0, ErrBadQuery.WithDetail("limit: %d; want 1 to %d", limit, MaxPageSize)
	}
	if offset < 0 {
		return 0, ErrBadQuery.WithDetail("offset: %d; want 0 or more", offset)
	}
	return limit, nil
}

// checkedMetadata checks what the caller wants to create, and returns the metadata as the state
// stores them. It does not check whether the expiration date has passed: a repeated request must
// return the key that the first one made, even if that key has expired meanwhile.
func (n NewKey) checkedMetadata(keyRing string) (fsm.KeyMetadata, error) {
	none := fsm.KeyMetadata{}
	if err := checkLabel("name", n.Name, 2, 90, label.Check); err != nil {
		return none, err
	}
	if n.Description != "" {
		if err := checkLabel("description", n.Description, 2, 240, label.CheckText); err != nil {
			return none, err
		}
	}
	if len(n.Aliases) > MaxAliases {
		return none, ErrInvalidField.WithDetail("aliases: %d; want at most %d", len(n.Aliases), MaxAliases)
	}
	seen := map[string]bool{}
	for _, alias := range n.Aliases {
		if err := CheckAlias(alias); err != nil {
			return none, err
		}
		if seen[alias] {
			return none, ErrInvalidField.WithDetail("aliases: %q appears twice", alias)
		}
		seen[alias] = true
	}
	if len(n.Tags) > MaxTags {
		return none, ErrInvalidField.WithDetail("tags: %d; want at most %d", len(n.Tags), MaxTags)
	}
	for _, tag := range n.Tags {
		if err := checkLabel("tags", tag, 2, 90, label.Check); err != nil {
			return none, err
		}
	}
	if err := checkYear("expirationDate", n.Expires); err != nil {
		return none, err
	}
	if err := cmp.Or(checkPayload(n.Payload, n.Encryption, n.Extractable), n.checkAlgorithm()); err != nil {
		return none, err
	}
	return fsm.KeyMetadata{
		Name: n.Name, Description: n.Description, KeyRing: keyRing, Aliases: n.Aliases, Tags: n.Tags,
		Extractable: n.Extractable, Algorithm: n.Algorithm, Expires: fsm.TimeOf(n.Expires),
	}, nil
}

const maxPrintable = 100 // bytes

// Printable returns the first bytes of s, without control characters, for a log line or an
// error.
func Printable(s string) string { return withoutControls(s[:min(len(s), maxPrintable)]) }

// withoutControls returns s with a question mark in place of each character that cannot be printed.
func withoutControls(s string) string {
	if !strings.ContainsFunc(s, func(r rune) bool { return r < ' ' || r > '~' }) { // the usual case, and faster
		return s
	}
	return strings.Map(func(r rune) rune {
		if r == utf8.RuneError || !unicode.IsPrint(r) {
			return '?'
		}
		return r
	}, s)
}
