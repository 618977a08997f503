package signing

import (
	"cmp"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"unicode"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/card"
	"tumbler/cli/command"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
	"tumbler/internal/textfile"
)

const (
	FlagCard     = "card"
	FlagExisting = "existing"
	EnvCardPIN   = "TUMBLER_CARD_PIN"
	EnvLastTry   = "TUMBLER_LAST_PIN_TRY" // "yes" permits the last attempt before a card is locked
	cardPINHint  = "set " + EnvCardPIN + " (or " + EnvCardPIN + "_<SERIAL NUMBER OR LABEL>), or name a file with pin-source in the card's URI"
	cardExample  = "pkcs11:token=LABEL?module-path=LIBRARY"
)

// CardFlags returns the flags of commands that create something on a smart card.
func CardFlags() []urfave.Flag {
	return []urfave.Flag{
		command.StringFlag(FlagCard, "create it on the smart card with this PKCS #11 `URI`: "+cardExample+" [$"+EnvCardPIN+" holds the PIN]"),
		command.BoolFlag(FlagExisting, "with --card: use what is on the card already, and only write its file"),
	}
}

// CardURI returns the value of --card, and whether it was given. It returns an error if several
// flags say how to protect a new key.
func (s *Session) CardURI() (card.URI, bool, error) {
	if err := cmp.Or(s.CheckExclusive(FlagCard, "password-file", command.FlagGeneratePassword), s.CheckExclusive(command.FlagGeneratePassword, "password-file"), s.CheckRequires(FlagExisting, FlagCard)); err != nil {
		return card.URI{}, false, err
	}
	if !s.Has(FlagCard) {
		return card.URI{}, false, nil
	}
	uri, err := card.ParseURI(s.String(FlagCard, ""))
	if err != nil {
		return uri, true, s.UsageErrorf("%v", err)
	}
	return uri, true, nil
}

// ResolveObject sets the name of the object on a card. The name comes from the URI, or else from a
// flag, or else from the answer to a prompt.
func (s *Session) ResolveObject(uri card.URI, flag, prompt string, check func(string) error) (card.URI, error) {
	if uri.Object == "" || s.Has(flag) {
		label, err := s.Ask(flag, "", prompt)
		if err != nil {
			return uri, err
		}
		if uri.Object != "" && uri.Object != label {
			return uri, s.UsageErrorf("--%s is %s, and --%s has object=%s: leave one of them out", flag, strconv.Quote(label), FlagCard, uri.Object)
		}
		uri.Object = label
	}
	if err := check(uri.Object); err != nil {
		return uri, s.UsageErrorf("%v", err)
	}
	return uri, nil
}

// OpenCard returns the card that a URI names. It asks for the PIN of each card once.
func (s *Session) OpenCard(uri card.URI) (card.Card, error) {
	if s.cards == nil {
		cards, err := card.New(card.Prompter{
			AskPIN:       s.askCardPIN,
			Warn:         func(text string) { command.PrintLine(s.Streams.Err, "%s", text) },
			AllowLastTry: s.Streams.Env(EnvLastTry) == "yes",
		})
		if err != nil {
			return nil, err
		}
		s.cards = cards
		s.AtEnd(cards.Close)
	}
	return s.cards.Open(uri)
}

// OpenCardURI opens the card that a workstation file names, and returns the name of the object on
// it too.
func (s *Session) OpenCardURI(text string) (card.Card, string, error) {
	uri, err := card.ParseURI(text)
	if err != nil {
		return nil, "", err
	}
	c, err := s.OpenCard(uri)
	return c, uri.Object, err
}

// askCardPIN returns a card's PIN: from the file that the card's URI names, from the environment,
// or typed.
func (s *Session) askCardPIN(token card.ID, file string) (string, error) {
	if file != "" {
		data, err := textfile.Read(file)
		if err != nil {
			return "", fmt.Errorf("reading the PIN of %v: %w", token, err)
		}
		return s.ExistingPIN(file, data)
	}
	if pin := cmp.Or(s.SecretEnv(CardPINEnv(token.Serial)), s.SecretEnv(CardPINEnv(token.Label)), s.SecretEnv(EnvCardPIN)); pin != "" {
		return pin, nil
	}
	return s.AskPassword(fmt.Sprintf("Enter the PIN of smart card %v:", token), cardPINHint)
}

// CardPINEnv returns the environment variable with the PIN of the card that has this serial number
// or label.
func CardPINEnv(serialOrLabel string) string {
	return EnvCardPIN + "_" + strings.Map(func(r rune) rune {
		if r < unicode.MaxASCII && (unicode.IsLetter(r) || unicode.IsDigit(r)) {
			return r
		}
		return '_'
	}, serialOrLabel)
}

// addCardSigKey creates a signature key on a card, or uses an existing one, and writes its file.
func addCardSigKey(s *Session, uri card.URI) error {
	uri, err := s.ResolveObject(uri, "name", promptName, order.CheckAdministratorName)
	if err != nil {
		return err
	}
	c, err := s.OpenCard(uri)
	if err != nil {
		return err
	}
	if !s.Bool(FlagExisting) {
		if _, err := c.NewKey(uri.Object); err != nil {
			return WithExistingHint(err)
		}
	}
	signer, err := c.Signer(uri.Object)
	if err != nil {
		return err
	}
	info, err := s.Dir.AddCardSigKey(uri.Object, uri.String(), signer.Public())
	if err != nil {
		return fmt.Errorf("the signature key is on smart card %v, but its file was not written: run the command again with --%s: %w", c.ID(), FlagExisting, err)
	}
	return s.PrintOK(info, messageKeyCreated)
}

// WithExistingHint adds a hint to card.ErrExists: --existing uses the object that is on the card
// already.
func WithExistingHint(err error) error {
	if errors.Is(err, card.ErrExists) {
		return fmt.Errorf("%w, or use it with --%s", err, FlagExisting)
	}
	return err
}

// openCardSigKey opens a signature key on a card. The card's key must be the one that the file
// describes.
func (s *Session) openCardSigKey(info workstation.SigKeyInfo) (SignatureKey, error) {
	c, label, err := s.OpenCardURI(info.Card)
	if err != nil {
		return nil, fmt.Errorf("KEYNUM %d, %v: %w", info.KeyNum, info, err)
	}
	signer, err := c.Signer(label)
	if err != nil {
		return nil, fmt.Errorf("KEYNUM %d, %v: %w", info.KeyNum, info, err)
	}
	return s.Dir.OpenCardSigKey(info.KeyNum, label, signer)
}

// ShowCard prints the smart card that has a key or key part, if one does.
func ShowCard(w io.Writer, keyNum int, uri string) {
	if uri != "" {
		command.PrintLine(w, "KEYNUM %d is on a smart card: %s", keyNum, uri)
	}
}
