package aws

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"tumbler/keystore"
	"tumbler/keystore/endpoint"

	sdk "github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/kms"
)

const (
	searchInterval = time.Hour // another node may have left a stray since the last search
	maxListed      = 1 << 20   // keys or aliases. AWS allows far fewer

	concurrentLooks = 16              // how many keys a search describes at the same time
	searchStep      = 2 * time.Second // how long one Read describes keys, or waits for another one that does
)

// strays are the known KMS keys with the description of a version. Any of them may lose or lack the
// alias of its version. Only a search of all keys finds those that never had it.
type strays struct {
	searching chan struct{}   // held during a search. It guards the next three fields
	foreign   map[string]bool // ids of keys that a search need not describe again, also since it may not
	left      []string        // ids that the current search has yet to describe
	began     time.Time       // when the current search began

	mu       sync.Mutex
	ids      map[string][]string // by description, or by the alias that a search has seen
	searched time.Time           // when the last complete search began
}

func newStrays() *strays {
	return &strays{searching: make(chan struct{}, 1), foreign: map[string]bool{}, ids: map[string][]string{}}
}

func (s *strays) with(description string) []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.ids[description])
}

func (s *strays) add(description, id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !slices.Contains(s.ids[description], id) {
		s.ids[description] = append(s.ids[description], id)
	}
}

func (s *strays) searchedSince(since time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return !s.searched.Before(since)
}

var errSearching = &keystore.WaitError{Reason: "the node still looks through the keys of the AWS account", Pause: time.Second}

// search looks for strays, unless a search that began after since has found them all. If that takes
// long, it returns errSearching, and the next call goes on.
func (s *store) search(ctx context.Context, since time.Time) error {
	if s.strays.searchedSince(since) {
		return nil
	}
	select {
	case s.strays.searching <- struct{}{}:
		defer func() { <-s.strays.searching }()
	case <-time.After(searchStep):
		return errSearching
	case <-ctx.Done():
		return fmt.Errorf("%w: waiting for the list of all keys: %w", keystore.ErrUnreachable, ctx.Err())
	}
	for !s.strays.searchedSince(since) {
		if len(s.strays.left) == 0 {
			s.strays.began = time.Now()
			ids, err := s.keysWithoutVersionAlias(ctx)
			if err != nil {
				return explainForAll(err)
			}
			s.strays.left = slices.DeleteFunc(ids, func(id string) bool { return s.strays.foreign[id] })
		}
		for start := time.Now(); len(s.strays.left) > 0; {
			if time.Since(start) > searchStep {
				return errSearching
			}
			some := s.strays.left[:min(len(s.strays.left), concurrentLooks)]
			if err := s.sortOut(ctx, some); err != nil {
				return err
			}
			s.strays.left = s.strays.left[len(some):]
		}
		s.strays.mu.Lock()
		s.strays.searched = s.strays.began
		s.strays.mu.Unlock()
	}
	return nil
}

// sortOut describes keys at the same time, and notes each as a stray or as foreign.
func (s *store) sortOut(ctx context.Context, ids []string) error {
	isForeign, errs := make([]bool, len(ids)), make([]error, len(ids))
	var running sync.WaitGroup
	for i, id := range ids {
		running.Go(func() {
			switch m, err := s.describe(ctx, id); {
			case codeOf(err) == denied:
				isForeign[i] = true
			case m == nil:
				errs[i] = explain(err)
			case strings.HasPrefix(sdk.ToString(m.Description), descriptionPrefix) && len(*m.Description) < 200:
				s.strays.add(*m.Description, *m.KeyId)
			default:
				isForeign[i] = true
			}
		})
	}
	running.Wait()
	for i, id := range ids {
		if isForeign[i] && len(s.strays.foreign) < maxListed {
			s.strays.foreign[id] = true
		}
	}
	return cmp.Or(errs...)
}

func (s *store) keysWithoutVersionAlias(ctx context.Context) (ids []string, err error) {
	aliased, listed := map[string]bool{}, 0
	for pages := kms.NewListAliasesPaginator(s.kms, &kms.ListAliasesInput{Limit: new(int32(100))}); pages.HasMorePages(); {
		page, err := pages.NextPage(ctx)
		if err != nil {
			return nil, err
		}
		for _, a := range page.Aliases {
			if name, id := sdk.ToString(a.AliasName), sdk.ToString(a.TargetKeyId); strings.HasPrefix(name, versionAliasPrefix) && len(name) < 200 && endpoint.IsWord(id) {
				aliased[id] = true
				s.strays.add(name, id)
			}
		}
		if listed += len(page.Aliases); listed > maxListed {
			return nil, errOtherService
		}
	}
	for pages := kms.NewListKeysPaginator(s.kms, &kms.ListKeysInput{Limit: new(int32(1000))}); pages.HasMorePages(); {
		page, err := pages.NextPage(ctx)
		if err != nil {
			return nil, err
		}
		for _, k := range page.Keys {
			if id := sdk.ToString(k.KeyId); !aliased[id] && endpoint.IsWord(id) {
				ids = append(ids, id)
			}
		}
		if len(ids) > maxListed {
			return nil, errOtherService
		}
	}
	return ids, nil
}
