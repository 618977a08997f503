package command

import (
	"errors"
	"fmt"
	"strings"
)

// Candidate is a thing that a word on the command line can stand for.
type Candidate struct {
	ID     string
	Name   string // "" if it has none
	Remark string // helps to tell it from others with the same name
}

// shortID is the length of an abbreviated ID. A shorter beginning is not accepted: it could be
// meant as a name or a number.
const shortID = 8

// ShortID returns the beginning of an ID, for a table. Pick accepts it.
func ShortID(id string) string { return id[:min(len(id), shortID)] }

// HasIDPrefix reports whether word is id or its beginning, as a table shows it or longer.
func HasIDPrefix(id, word string) bool {
	word = strings.ToLower(strings.TrimSuffix(word, "..."))
	return len(word) >= shortID && strings.HasPrefix(id, word)
}

// ErrNoMatch begins the error of Pick for a word that stands for no candidate.
var ErrNoMatch = errors.New("there is no")

// Pick returns the ID of the candidate that word stands for: by its whole ID, or else by its name
// or the beginning of its ID. It returns an error if there are several, or none. noun says what the
// candidates are, and list is the command that lists them.
func (i *Invocation) Pick(word, noun, list string, all []Candidate) (id string, err error) {
	var found []Candidate
	for _, c := range all {
		if c.ID == word {
			return c.ID, nil
		}
		if c.Name == word || HasIDPrefix(c.ID, word) {
			found = append(found, c)
		}
	}
	switch len(found) {
	case 0:
		return "", fmt.Errorf("%w %s %q: `%s` lists them", ErrNoMatch, noun, word, list)
	case 1:
		return found[0].ID, nil
	}
	return "", i.AmbiguousError(word, noun, found)
}

// AmbiguousError returns the error for a word that stands for several candidates. It lists them.
func (i *Invocation) AmbiguousError(word, noun string, found []Candidate) error {
	const most = 10
	var list strings.Builder
	for _, c := range found[:min(len(found), most)] {
		list.WriteString("\n" + strings.TrimSpace(Sprintf("%s  %s  %s", c.ID, c.Name, c.Remark)))
	}
	if len(found) > most {
		fmt.Fprintf(&list, "\nand %d more", len(found)-most)
	}
	problem := fmt.Sprintf("%q matches more than one %s, and nothing was done", word, noun)
	return &UsageError{Problem: problem, Command: CommandPath(i.Context), Advice: "Name one of them as the first column does:" + list.String()}
}
