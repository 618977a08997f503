package migrate

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"sync/atomic"
	"unicode"

	"tumbler/cli/command"
	"tumbler/cli/internal/bulk"
	"tumbler/internal/textfile"
	"tumbler/strictjson"
)

// maxListed is the largest number of ciphertexts in one list, which is read into memory.
const maxListed = 1_000_000

// listedCiphertext is a line of the list that `tumbler migrate remember` reads.
type listedCiphertext struct {
	Key        string   `json:"key"`
	Ciphertext string   `json:"ciphertext"`
	AAD        []string `json:"aad"`
	line       int
}

func decodeCiphertext(line []byte) (c listedCiphertext, err error) {
	switch {
	case strictjson.Unmarshal(line, &c) != nil || c.Key == "" || c.Ciphertext == "":
		err = errors.New(`want one object such as {"key": "ID or alias", "ciphertext": "…", "aad": ["…"]}, with no other fields. aad is a list`)
	case strings.ContainsFunc(c.Ciphertext, unicode.IsSpace): // the old service may ignore it, and the hash would not
		err = errors.New("the ciphertext has white space: give exactly the text that its program sends")
	}
	return c, err
}

func readCiphertexts(i *command.Invocation, path string) (all []listedCiphertext, err error) {
	in := i.Streams.In
	if path != "-" {
		file, err := os.Open(path)
		if err != nil {
			return nil, err
		}
		defer func() { _ = file.Close() }()
		in = file
	}
	isListed := map[string]bool{}
	err = textfile.EachLine(in, command.InputName(path), func(number int, line []byte) error {
		c, err := decodeCiphertext(line)
		if c.line = number; err != nil || isListed[string(line)] {
			return err
		}
		isListed[string(line)] = true
		if all = append(all, c); len(all) > maxListed {
			return fmt.Errorf("a list can have %s lines: split it", command.FormatCount(maxListed))
		}
		return nil
	})
	if err != nil {
		return nil, fmt.Errorf("%w. Nothing was sent", err)
	}
	if len(all) == 0 {
		return nil, fmt.Errorf("%s has no ciphertexts", command.InputName(path))
	}
	return all, nil
}

func remember(ctx context.Context, i *command.Invocation) error {
	all, err := readCiphertexts(i, i.Args[0])
	if err != nil {
		return err
	}
	k, err := i.KMSClient(ctx)
	if err != nil {
		return err
	}
	var known atomic.Int64
	jobs := make([]bulk.Job, len(all))
	for n, c := range all {
		jobs[n] = bulk.Job{ID: c.Key, Name: fmt.Sprint("line ", c.line), Do: func(ctx context.Context) error {
			return throughBridge(ctx, func() error {
				done, err := k.RememberCiphertext(ctx, c.Key, c.Ciphertext, c.AAD...)
				if done.Unchanged {
					known.Add(1)
				}
				return err
			})
		}}
	}
	r := bulk.Result{Noun: "ciphertext"}
	if err := r.Run(ctx, i, keysAtOnce, jobs); err != nil {
		return fmt.Errorf("%w. To go on, run the command again", err)
	}
	r.Unchanged = int(known.Load())
	r.Changed -= r.Unchanged
	return r.Print(i, r, fmt.Sprintf("%d of %s now open without the old service. %d of them needed it in this run.",
		r.Changed+r.Unchanged, command.Plural(len(all), "ciphertext"), r.Changed))
}
