package migrate

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"time"
	"unicode"

	"tumbler/api/client"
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

// openList opens a file, or standard input for -.
func openList(i *command.Invocation, path string) (io.ReadCloser, error) {
	if path == "-" {
		return io.NopCloser(i.Streams.In), nil
	}
	return os.Open(path)
}

func readCiphertexts(i *command.Invocation, path string) (all []listedCiphertext, err error) {
	in, err := openList(i, path)
	if err != nil {
		return nil, err
	}
	defer in.Close()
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

// maxUnavailableKeys is how many keys in a row can be unavailable before the command assumes that
// the old service is down.
const maxUnavailableKeys = 4

// listSender sends the lines of a list. The old service answers 500 for a damaged key, and that
// must not keep the later lines from being remembered. It is safe for concurrent use.
type listSender struct {
	to       *client.KMS
	patience time.Duration // for the first line of a key that is unavailable

	mu          sync.Mutex
	known       int             // lines that did not need the old service
	unavailable map[string]bool // by key
	inARow      int             // keys that became unavailable since the last success
}

func (s *listSender) send(ctx context.Context, c listedCiphertext) (err error) {
	patience := s.patience
	s.mu.Lock()
	if s.unavailable[c.Key] {
		patience = 0
	}
	s.mu.Unlock()
	var done client.Result
	err = throughBridge(ctx, patience, func() (err error) {
		done, err = s.to.RememberCiphertext(ctx, c.Key, c.Ciphertext, c.AAD...)
		return err
	})
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case err == nil && done.Unchanged:
		s.known++
	case err == nil:
		s.inARow = 0
		delete(s.unavailable, c.Key)
	case client.HasReason(err, reasonUnavailable), client.HasReason(err, "RECORD_NOT_AUTHENTIC_ERR"):
		if !s.unavailable[c.Key] {
			s.unavailable[c.Key] = true
			s.inARow++
		}
		if s.inARow < maxUnavailableKeys {
			return bulk.Reason{Code: "unavailable", Advice: err.Error()}
		}
		return fmt.Errorf("line %d: %w", c.line, err)
	}
	return err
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
	sender := &listSender{to: k, patience: bridgePatience, unavailable: map[string]bool{}}
	jobs := make([]bulk.Job, len(all))
	for n, c := range all {
		jobs[n] = bulk.Job{ID: c.Key, Name: fmt.Sprint("line ", c.line), Do: func(ctx context.Context) error { return sender.send(ctx, c) }}
	}
	r := bulk.Result{Noun: "ciphertext"}
	if err := r.Run(ctx, i, keysAtOnce, jobs); err != nil {
		return fmt.Errorf("%w. To continue, run the command again", err)
	}
	r.Unchanged, r.Failed = sender.known, len(r.Left)
	r.Changed -= r.Unchanged
	return r.Print(i, r, fmt.Sprintf("%d of %s now open without the old service. %d of them needed it in this run.",
		r.Changed+r.Unchanged, command.Plural(len(all), "ciphertext"), r.Changed))
}
