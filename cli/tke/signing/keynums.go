package signing

import (
	"slices"
	"strconv"
	"strings"

	"tumbler/cli/command"
	"tumbler/cli/workstation"
)

// ParseKeyNums returns the KEYNUMs of the signature keys in a list of KEYNUMs and names. They keep
// their order, because the lines of a password file have the same order.
func (s *Session) ParseKeyNums(text string) ([]int, error) {
	return s.parseKeyNums(text, "signature key", "tumbler tke sigkeys", func() (all []command.Candidate, err error) {
		store, err := s.KeyStore()
		if err != nil {
			return nil, err
		}
		if s.service != nil { // List would try tokens that are meant for other keys
			for n, e := range s.service.entries {
				all = append(all, command.Candidate{ID: strconv.Itoa(n + 1), Name: e.AdministratorName()})
			}
			return all, nil
		}
		keys, err := store.List()
		for _, k := range keys {
			all = append(all, command.Candidate{ID: strconv.Itoa(k.KeyNum), Name: k.Name, Remark: workstation.ShortSKI(k.SubjectKeyIdentifier) + "..."})
		}
		return all, err
	})
}

// ParsePartKeyNums is ParseKeyNums for key parts, whose names are their descriptions.
func (s *Session) ParsePartKeyNums(text string) ([]int, error) {
	return s.parseKeyNums(text, "key part", "tumbler tke mks", func() (all []command.Candidate, err error) {
		parts, err := s.Dir.KeyParts()
		for _, p := range parts {
			all = append(all, command.Candidate{ID: strconv.Itoa(p.KeyNum), Name: p.Description, Remark: command.ShortHash(p.Pattern)})
		}
		return all, err
	})
}

// parseKeyNums reads a list whose items are separated by commas or spaces. A name may have both. A
// number is always a KEYNUM.
func (s *Session) parseKeyNums(text, noun, list string, read func() ([]command.Candidate, error)) (keyNums []int, err error) {
	var all []command.Candidate
	if strings.Trim(text, "0123456789, ") != "" {
		if s.Dir == nil {
			if err := s.OpenDir(); err != nil {
				return nil, err
			}
		}
		if all, err = read(); err != nil {
			return nil, err
		}
	}
	for _, word := range splitNames(text, all) {
		if _, err := strconv.Atoi(word); err != nil {
			if word, err = s.Pick(word, noun, list, all); err != nil {
				return nil, err
			}
		}
		n, err := strconv.Atoi(word)
		if err != nil || n < 1 {
			return nil, s.UsageErrorf("%s is not a KEYNUM", strconv.Quote(word))
		}
		if slices.Contains(keyNums, n) {
			return nil, s.UsageErrorf("KEYNUM %d is given twice", n)
		}
		keyNums = append(keyNums, n)
	}
	if len(keyNums) == 0 {
		return nil, s.UsageErrorf("no KEYNUM was given")
	}
	return keyNums, nil
}

// splitNames splits text at commas and then at spaces, but does not split what is a name.
func splitNames(text string, all []command.Candidate) (words []string) {
	isName := func(text string) bool {
		return slices.ContainsFunc(all, func(c command.Candidate) bool { return c.Name == text })
	}
	if isName(text) {
		return []string{text}
	}
	for item := range strings.SplitSeq(text, ",") {
		if item = strings.TrimSpace(item); isName(item) {
			words = append(words, item)
		} else {
			words = append(words, strings.Fields(item)...)
		}
	}
	return words
}
