package aws

import (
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
)

// strays are the KMS keys that the orchestrator has created, and that may lack the alias of their
// version. Only a search of all keys finds them.
type strays struct {
	searching chan struct{}   // held during a search. It guards foreign
	foreign   map[string]bool // ids of keys that a search need not describe again

	mu       sync.Mutex
	ids      map[string][]string // by description
	searched time.Time           // when the last complete search began
	outdated time.Time           // when AWS may last have created a key without an answer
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

func (s *strays) remove(description, id string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ids[description] = slices.DeleteFunc(s.ids[description], func(other string) bool { return other == id }); len(s.ids[description]) == 0 {
		delete(s.ids, description)
	}
}

func (s *strays) outdate() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.outdated = time.Now()
}

func (s *strays) searchedSince(since time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.searched.After(since) && s.searched.After(s.outdated)
}

// search looks for strays, unless a search that began after since has found them all. After an
// interruption it does not describe the foreign keys again.
func (s *store) search(ctx context.Context, since time.Time) error {
	if s.strays.searchedSince(since) {
		return nil
	}
	select {
	case s.strays.searching <- struct{}{}:
		defer func() { <-s.strays.searching }()
	case <-ctx.Done():
		return fmt.Errorf("%w: waiting for the list of all keys: %w", keystore.ErrUnreachable, ctx.Err())
	}
	if s.strays.searchedSince(since) {
		return nil
	}
	start := time.Now()
	ids, err := s.keysWithoutVersionAlias(ctx)
	if err != nil {
		return explainForAll(err)
	}
	for _, id := range ids {
		if s.strays.foreign[id] {
			continue
		}
		m, err := s.describe(ctx, id)
		switch {
		case err != nil && codeOf(err) != denied:
			return explain(err)
		case m != nil && strings.HasPrefix(sdk.ToString(m.Description), descriptionPrefix) && len(*m.Description) < 200:
			s.strays.add(*m.Description, *m.KeyId)
		case m != nil && len(s.strays.foreign) < maxListed:
			s.strays.foreign[id] = true
		}
	}
	s.strays.mu.Lock()
	defer s.strays.mu.Unlock()
	s.strays.searched = start
	return nil
}

func (s *store) keysWithoutVersionAlias(ctx context.Context) (ids []string, err error) {
	aliased := map[string]bool{}
	for pages := kms.NewListAliasesPaginator(s.kms, &kms.ListAliasesInput{Limit: new(int32(100))}); pages.HasMorePages(); {
		page, err := pages.NextPage(ctx)
		if err != nil {
			return nil, err
		}
		for _, a := range page.Aliases {
			if name, id := sdk.ToString(a.AliasName), sdk.ToString(a.TargetKeyId); strings.HasPrefix(name, versionAliasPrefix) && endpoint.IsWord(id) {
				aliased[id] = true
			}
		}
		if len(aliased) > maxListed {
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
