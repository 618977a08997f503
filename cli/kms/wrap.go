package kms

import (
	"bytes"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"io"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/textfile"
)

func wrap(ctx context.Context, i *command.Invocation) error {
	random, path := i.Bool("random"), i.String("plaintext-out", "")
	switch {
	case i.Has("in") == random:
		return i.UsageErrorf("give the data with --in FILE, or with --in - from a pipe, or use --random")
	case path != "" && !random:
		return i.UsageErrorf("--plaintext-out can only be used with --random")
	case random && path == "" && !i.JSON:
		return i.UsageErrorf("--random needs --plaintext-out FILE or --output json: otherwise the random bytes would be lost")
	}
	data, err := readInput(i, "in")
	if err != nil {
		return err
	}
	defer clear(data)
	if len(data) > maxSent {
		return tooLargeError("the data")
	}
	file, err := command.CreateSecretFile(path)
	if err != nil {
		return err
	}
	defer file.Cleanup()
	wrapped, err := useKey(ctx, i, func(kms *client.KMS, key string) (client.WrapResult, error) {
		return kms.Wrap(ctx, key, data, i.StringSlice("aad")...)
	})
	if err != nil {
		return err
	}
	if path != "" {
		if err := file.WriteSecret(string(wrapped.Plaintext)); err != nil {
			return err
		}
		wrapped.Plaintext = nil
	}
	return i.PrintResult(wrapped, func(w io.Writer) { command.PrintLine(w, "%s", wrapped.Ciphertext) })
}

// readCiphertext returns what wrap returned, from the file of --in or from standard input.
func readCiphertext(i *command.Invocation) (string, error) {
	ciphertext, err := readInput(i, "in")
	if !i.Has("in") {
		ciphertext, err = readFile(i, "-")
	}
	if err != nil {
		return "", err
	}
	return parseCiphertext(i, ciphertext)
}

// parseCiphertext returns the ciphertext in the content of a file, spelled as wrap returned it.
// Nodes accept no other spelling.
func parseCiphertext(i *command.Invocation, content []byte) (string, error) {
	ciphertext, err := decodeText(content, decodeCiphertext)
	if err != nil {
		return "", i.UsageErrorf("the input is not the base64 text that wrap returned: %v", err)
	}
	if len(ciphertext) > 2*maxSent { // it has base64 in it
		return "", tooLargeError("the ciphertext")
	}
	return base64.StdEncoding.EncodeToString(ciphertext), nil
}

// decodeCiphertext decodes what wrap or rewrap has printed, as text or as JSON.
func decodeCiphertext(text []byte) ([]byte, error) {
	if !bytes.HasPrefix(bytes.TrimSpace(text), []byte("{")) {
		return textfile.Base64(text)
	}
	var printed struct{ Ciphertext string }
	if json.Unmarshal(text, &printed) != nil || printed.Ciphertext == "" {
		return nil, errors.New(`as JSON, it must be one object with the field "ciphertext"`)
	}
	return textfile.Base64([]byte(printed.Ciphertext))
}

func unwrap(ctx context.Context, i *command.Invocation) error {
	text, err := readCiphertext(i)
	if err != nil {
		return err
	}
	path := i.OutputFile("out")
	file, err := command.CreateSecretFile(path)
	if err != nil {
		return err
	}
	defer file.Cleanup()
	unwrapped, err := useKey(ctx, i, func(kms *client.KMS, key string) (client.WrapResult, error) {
		return kms.Unwrap(ctx, key, text, i.StringSlice("aad")...)
	})
	if err != nil {
		return err
	}
	defer clear(unwrapped.Plaintext)
	if path != "" {
		if err := file.WriteSecret(string(unwrapped.Plaintext)); err != nil {
			return err
		}
		unwrapped.Plaintext = nil
		return i.PrintOK(unwrapped)
	}
	return i.PrintResult(unwrapped, func(w io.Writer) { _, _ = w.Write(unwrapped.Plaintext) })
}

func rewrap(ctx context.Context, i *command.Invocation) error {
	ciphertext, err := readCiphertext(i)
	if err != nil {
		return err
	}
	wrapped, err := useKey(ctx, i, func(kms *client.KMS, key string) (client.WrapResult, error) {
		return kms.Rewrap(ctx, key, ciphertext, i.StringSlice("aad")...)
	})
	if err != nil {
		return err
	}
	return i.PrintResult(wrapped, func(w io.Writer) { command.PrintLine(w, "%s", wrapped.Ciphertext) })
}
