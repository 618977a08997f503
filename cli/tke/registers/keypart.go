package registers

import (
	"errors"
	"fmt"
	"slices"
	"strconv"

	"tumbler/cli/card"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signing"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// keyPart is an opened part of a master key. Its value is in a file or on a smart card.
type keyPart interface {
	// Label returns the name that lists show.
	Label() string
	// VerificationPattern identifies the key part without revealing it. It is zero if a smart card
	// cannot compute it.
	VerificationPattern() masterkey.Pattern
	// Seal encrypts the key part for the importer key of a crypto unit. info is the Info of the
	// order.EnvelopeContext.
	Seal(suite order.Suite, importerKey, info []byte) ([]byte, error)
	// Suites returns the supported suites.
	Suites() []order.Suite
	// Erase overwrites the key part, which cannot be used afterwards.
	Erase()
}

// partSelection is which key parts a command loads.
type partSelection struct {
	keyNums []int
	numbers []uint32 // for each KEYNUM: the position of the part in the master key, from 1
	count   uint32   // how many parts the master key has; 0 if the command does not say
}

// readPartSelection reads --mk, --part and --parts, or asks for the KEYNUMs.
func readPartSelection(c *ceremony.Ceremony) (partSelection, error) {
	var p partSelection
	count, given, err := c.Uint("parts", 2, 3)
	if err != nil {
		return p, err
	}
	p.count = uint32(count)
	prompt := "Enter the KEYNUM values of the master key parts you wish to load."
	if !c.Has("part") {
		prompt += "\n2 or 3 values must be specified, separated by spaces."
	}
	answer, err := c.Ask("mk", "", prompt)
	if err != nil {
		return p, err
	}
	if p.keyNums, err = c.ParsePartKeyNums(answer); err != nil {
		return p, err
	}
	if !c.Has("part") {
		for n := range p.keyNums {
			p.numbers = append(p.numbers, uint32(n)+1)
		}
		if n := len(p.keyNums); n < 2 || n > 3 {
			return p, c.UsageErrorf("--mk has %s, and a master key has 2 or 3 key parts: to load only some of them, say which ones with --part", command.Plural(n, "number"))
		}
		if given && int(p.count) != len(p.keyNums) {
			return p, c.UsageErrorf("--mk has %s, and the master key has %d key parts (--parts): say which ones with --part", command.Plural(len(p.keyNums), "number"), p.count)
		}
		p.count = uint32(len(p.keyNums))
		return p, nil
	}
	most := 3
	if given {
		most = int(p.count)
	}
	for _, word := range command.SplitList(c.String("part", "")) {
		n, err := strconv.Atoi(word)
		if err != nil || n < 1 || n > most || slices.Contains(p.numbers, uint32(n)) {
			return p, c.UsageErrorf("--part %s is not a list of numbers from 1 to %d", c.String("part", ""), most)
		}
		p.numbers = append(p.numbers, uint32(n))
	}
	if len(p.numbers) != len(p.keyNums) {
		return p, c.UsageErrorf("--part has %s, and --mk has %d", command.Plural(len(p.numbers), "number"), len(p.keyNums))
	}
	return p, nil
}

// checkCount returns an error if the master key of the order has another number of parts.
func (p partSelection) checkCount(c *ceremony.Ceremony, count uint32) error {
	if p.count != 0 && p.count != count {
		return fmt.Errorf("the master key of the order has %d key parts, not %d: omit --parts, and say with --part which key parts to load", count, p.count)
	}
	for _, n := range p.numbers {
		if n > count {
			return c.UsageErrorf("the master key of the order has %d key parts, and --part has %d", count, n)
		}
	}
	return nil
}

// checkDistinct returns an error if two key parts are equal, because equal parts cancel each other
// out. If a smart card cannot compute a part's verification pattern, only the crypto units can
// compare that part.
func (p partSelection) checkDistinct(dir *workstation.Dir) error {
	seen := map[string]int{}
	for _, n := range p.keyNums {
		info, err := dir.KeyPart(n)
		if err != nil {
			return err
		}
		if other, twice := seen[info.Pattern]; twice && info.Pattern != "" {
			return fmt.Errorf("KEYNUM %d and %d are the same key part: equal parts cancel each other out", other, n)
		}
		seen[info.Pattern] = n
	}
	return nil
}

// openParts opens the selected key parts of a master key with count parts, and the signature keys.
// needed is the number of signatures that the order needs. The caller must erase the parts.
func openParts(c *ceremony.Ceremony, selection partSelection, list *order.Administrators, count uint32, needed int) (keys []signing.SignatureKey, parts []keyPart, err error) {
	if err := selection.checkCount(c, count); err != nil {
		return nil, nil, err
	}
	if err := selection.checkDistinct(c.Dir); err != nil {
		return nil, nil, err
	}
	if keys, err = openCustodianKeys(c, list, needed, len(selection.keyNums)); err != nil {
		return nil, nil, err
	}
	for index, keyNum := range selection.keyNums {
		part, err := openPart(c, keyNum, index)
		if err != nil {
			eraseParts(parts)
			return nil, nil, err
		}
		parts = append(parts, part)
	}
	return keys, parts, nil
}

func openPart(c *ceremony.Ceremony, keyNum, index int) (keyPart, error) {
	info, err := c.Dir.KeyPart(keyNum)
	if err != nil {
		return nil, err
	}
	if info.Card != "" {
		return openCardPart(c, info)
	}
	password, err := c.ExistingPassword(keyPartPasswords(flagPartPasswords), keyNum, index, fmt.Sprintf("Enter the password for key file %d", index+1))
	if err != nil {
		return nil, err
	}
	defer c.Busy("Unlocking the key part")()
	part, err := c.Dir.OpenKeyPart(keyNum, password)
	return filePart{part}, err
}

func eraseParts(parts []keyPart) {
	for _, p := range parts {
		p.Erase()
	}
}

// filePart is a key part in a file.
type filePart struct{ *workstation.KeyPart }

func (p filePart) Label() string { return p.Description }

func (p filePart) Suites() []order.Suite { return suitesByPreference() }

// cardPart is a key part on a smart card, which encrypts it.
type cardPart struct {
	card    card.Card
	label   string
	pattern masterkey.Pattern
}

func (p cardPart) Label() string { return p.label }

func (p cardPart) VerificationPattern() masterkey.Pattern { return p.pattern }

func (p cardPart) Suites() []order.Suite { return p.card.Suites() }

func (p cardPart) Erase() {}

// Seal ignores info: only the signature of the envelope binds the key part to its context.
func (p cardPart) Seal(suite order.Suite, importerKey, _ []byte) ([]byte, error) {
	return p.card.SealPart(p.label, suite, importerKey)
}

// openCardPart opens a key part on a smart card, and checks that its file describes this key part.
func openCardPart(c *ceremony.Ceremony, info workstation.KeyPartInfo) (keyPart, error) {
	token, label, err := c.OpenCardURI(info.Card)
	var pattern masterkey.Pattern
	if err == nil {
		pattern, err = cardPartPattern(token, label)
	}
	if err != nil {
		return nil, fmt.Errorf("KEYNUM %d, %s: %w", info.KeyNum, strconv.Quote(info.Description), err)
	}
	return cardPart{token, label, pattern}, c.Dir.CheckCardKeyPart(info.KeyNum, label, pattern)
}

// cardPartPattern returns the verification pattern of a key part, or a zero one if the smart card
// cannot compute it.
func cardPartPattern(c card.Card, label string) (masterkey.Pattern, error) {
	pattern, err := c.Pattern(label)
	if errors.Is(err, card.ErrNoPattern) {
		err = nil
	}
	return pattern, err
}
