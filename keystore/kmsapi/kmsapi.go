// Package kmsapi keeps managed keys in another service with the interface /api/v2. A managed key is
// one imported root key there, with its name as an alias. A new version is a rotation of that root
// key, so applications unwrap old ciphertexts with the same alias.
package kmsapi

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"

	"tumbler/internal/remote/kmsclient"
	"tumbler/keystore"
	"tumbler/keystore/endpoint"
)

type store struct {
	*kmsclient.Client
	http        *endpoint.Client
	keyRing     string
	hpcs        bool
	importToken *kmsclient.Cache[importToken]
}

// Open returns a keystore of type keystore.TypeKMS. It does not use the network.
func Open(policy endpoint.Policy, c keystore.Connection, credentials keystore.Credentials) (keystore.Keystore, error) {
	connection, err := policy.NewClient(c.CA)
	if err != nil {
		return nil, err
	}
	client, err := kmsclient.New(connection, policy, c, credentials.Secret)
	if err != nil {
		return nil, err
	}
	if c.Variant != keystore.VariantKeyProtect && c.Variant != keystore.VariantHPCS {
		return nil, fmt.Errorf("%w: the variant must be %s or %s", keystore.ErrConfiguration, keystore.VariantKeyProtect, keystore.VariantHPCS)
	}
	return &store{client, connection, c.KeyRing, c.Variant == keystore.VariantHPCS, kmsclient.NewCache[importToken]()}, nil
}

func (s *store) Close() error {
	s.http.Close()
	return nil
}

func (s *store) Ping(ctx context.Context) error { return s.Client.Ping(ctx, s.keyRing) }

func (s *store) Inspect(ctx context.Context, key keystore.Key) (keystore.Holding, error) {
	f, err := s.find(ctx, key)
	if err != nil {
		return keystore.Holding{}, err
	}
	return f.holding(key), nil
}

// Apply reads the key again after each change, so it continues an interrupted Apply like its own.
func (s *store) Apply(ctx context.Context, key keystore.Key) (keystore.Holding, error) {
	const otherSteps = 5 // restore, enable, name, rotate back, and the last look
	for range len(key.Versions) + otherSteps {
		f, err := s.find(ctx, key)
		if err != nil {
			return keystore.Holding{}, err
		}
		key.Memo = f.memo()
		if h := f.holding(key); h.InSync || f.unproven != nil || (f.foreign || f.isElsewhere) && key.Current().State == keystore.Active {
			return h, nil
		}
		if err := s.step(ctx, key, f); err != nil {
			return keystore.Holding{}, err
		}
	}
	return keystore.Holding{}, errors.New("the key keeps changing in the keystore: find out who else changes it")
}

// step makes the next change to a key that is not in sync.
func (s *store) step(ctx context.Context, key keystore.Key, f found) error {
	if f.root == nil {
		return s.create(ctx, key)
	}
	switch want := key.Current().State; {
	case want == keystore.Absent:
		return s.change(ctx, "deleting the key", http.MethodDelete, f.root, "")
	case want == keystore.Inactive:
		return s.change(ctx, "disabling the key", http.MethodPost, f.root, "/actions/disable")
	case !f.exists():
		err := s.change(ctx, "restoring the key", http.MethodPost, f.root, "/restore")
		if kmsclient.RefusalIn(err).Code == "REQ_TOO_LATE_ERR" {
			return s.create(ctx, key)
		}
		return err
	case !slices.Contains(f.root.Aliases, key.Name):
		return s.change(ctx, "adding the key's alias", http.MethodPost, f.root, "/aliases/"+key.Name)
	case f.root.State != stateActive:
		return s.change(ctx, "enabling the key", http.MethodPost, f.root, "/actions/enable")
	}
	return s.rotate(ctx, f, nextVersion(key, f.newest))
}

// nextVersion returns the oldest active version after newest, but no later one than the version in
// use.
func nextVersion(key keystore.Key, newest uint32) keystore.Version {
	for _, v := range key.Versions[:key.InUse] {
		if v.Number > newest && v.State == keystore.Active {
			return v
		}
	}
	return key.Current()
}

func (s *store) change(ctx context.Context, what, method string, k *rootKey, path string) error {
	return s.Call(ctx, kmsclient.Request{What: what, Method: method, Path: "/keys/" + k.ID + path}, nil)
}

// create imports the first version. No two keys have the same alias, so it cannot succeed twice.
func (s *store) create(ctx context.Context, key keystore.Key) error {
	const mediaType = "application/vnd.ibm.kms.key+json"
	type newKey struct {
		Type        string   `json:"type"`
		Name        string   `json:"name"`
		Description string   `json:"description"`
		Aliases     []string `json:"aliases"`
		Extractable bool     `json:"extractable"`
		material
	}
	v := nextVersion(key, 0)
	return s.withMaterial(ctx, v, func(m material) error {
		body := kmsclient.Collection[newKey]{Resources: []newKey{{mediaType, key.Name, descriptionPrefix(key) + newMark(1, v).String(), []string{key.Name}, false, m}}}
		body.Metadata.Type, body.Metadata.Total = mediaType, 1
		return s.Call(ctx, kmsclient.Request{What: "importing the key", Method: http.MethodPost, Path: "/keys", KeyRing: s.keyRing, Body: body}, nil)
	})
}

// rotate adds a version, and before that its mark. Of the other marks it keeps only that of the
// newest version, since a key has few aliases.
func (s *store) rotate(ctx context.Context, f found, v keystore.Version) error {
	next, marked, kept := newMark(f.count+1, v), false, false
	setMark := func(method string, m mark) error {
		return s.change(ctx, "changing the alias that marks a version", method, f.root, "/aliases/"+f.root.aliasPrefix()+m.String())
	}
	for _, m := range f.root.aliasMarks() {
		if m == next {
			marked = true
		} else if !kept && m.version == f.newest && m.count <= f.count {
			kept = true
		} else if err := setMark(http.MethodDelete, m); err != nil {
			return err
		}
	}
	earlier := marked // a request of an earlier Apply may still be on its way
	err := s.withMaterial(ctx, v, func(m material) error {
		if !marked {
			if err := setMark(http.MethodPost, next); err != nil {
				return err
			}
			marked = true
		}
		return s.Call(ctx, kmsclient.Request{What: "rotating the key", Method: http.MethodPost, Path: "/keys/" + f.root.ID + "/actions/rotate", Body: m}, nil)
	})
	if marked && !earlier && kmsclient.RefusalIn(err).Status/100 == 4 { // the mark must not wait for a rotation by somebody else
		return errors.Join(err, setMark(http.MethodDelete, next))
	}
	return err
}
