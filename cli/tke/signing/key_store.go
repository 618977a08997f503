package signing

import (
	"fmt"
	"slices"

	"tumbler/cli/command"
	"tumbler/cli/signservice"
	"tumbler/cli/workstation"
	"tumbler/internal/textfile"
)

// SignatureKeyStore is where a command finds signature keys by KEYNUM. The index of a key is its
// position among the keys that the command uses, from 0. The key's password is on the line of a
// password file with the same position.
type SignatureKeyStore interface {
	// List returns all keys, by KEYNUM. For a key in a signing service it returns only the name,
	// unless the key's token is known without a prompt.
	List() ([]workstation.SigKeyInfo, error)
	KeyInfo(keyNum, index int) (workstation.SigKeyInfo, error)
	// Open opens a key with its password or token. It asks for them with prompt if they are not in
	// a file or the environment.
	Open(keyNum, index int, prompt string) (SignatureKey, error)
	// Selected returns the KEYNUMs of the current keys, and Select sets them.
	Selected() ([]int, error)
	Select(keyNums []int) error
}

// KeyStore returns the signing service if TKE_SIGNSERV_URL is set, or else the workstation
// directory.
func (s *Session) KeyStore() (SignatureKeyStore, error) {
	if s.Streams.Env(signservice.EnvURL) == "" {
		return fileKeyStore{s}, nil
	}
	if s.service == nil {
		service, err := newServiceKeyStore(s)
		if err != nil {
			return nil, err
		}
		s.service = service
	}
	return s.service, nil
}

// fileKeyStore has the keys whose files are in the workstation directory. A file has the key
// itself, or says on which smart card it is.
type fileKeyStore struct{ s *Session }

func (f fileKeyStore) List() ([]workstation.SigKeyInfo, error) { return f.s.Dir.SigKeys() }

func (f fileKeyStore) KeyInfo(keyNum, _ int) (workstation.SigKeyInfo, error) {
	return f.s.Dir.SigKey(keyNum)
}

// Selected leaves out the keys that their owners have taken to other workstations.
func (f fileKeyStore) Selected() ([]int, error) {
	selected, err := f.s.Dir.SelectedSigKeys()
	if files, damaged := f.List(); damaged == nil {
		selected = slices.DeleteFunc(selected, func(n int) bool {
			return !slices.ContainsFunc(files, func(k workstation.SigKeyInfo) bool { return k.KeyNum == n })
		})
	}
	return selected, err
}

func (f fileKeyStore) Select(keyNums []int) error { return f.s.Dir.SelectSigKeys(keyNums) }

func (f fileKeyStore) Open(keyNum, index int, prompt string) (SignatureKey, error) {
	info, err := f.s.Dir.SigKey(keyNum)
	if err != nil {
		return nil, err
	}
	if info.Card != "" {
		return f.s.openCardSigKey(info)
	}
	password, err := f.s.ExistingPassword(sigKeyPasswords, keyNum, index, prompt)
	if err != nil {
		return nil, err
	}
	defer f.s.Busy("Unlocking the signature key")()
	return f.s.Dir.OpenSigKey(keyNum, password)
}

// serviceKeyStore has the keys in a signing service. A KEYNUM is the position of a key in the list
// of keys in the workstation directory, from 1.
type serviceKeyStore struct {
	s       *Session
	service *signservice.Service
	entries []signservice.Entry
	opened  map[int]serviceKey
}

type serviceKey struct {
	*signservice.Key
	info workstation.SigKeyInfo
}

func (k serviceKey) Info() workstation.SigKeyInfo { return k.info }

func newServiceKeyStore(s *Session) (*serviceKeyStore, error) {
	service, err := signservice.New(s.Streams.Env(signservice.EnvURL), s.Streams.Env(signservice.EnvCA))
	if err != nil {
		return nil, err
	}
	entries, exposed, err := signservice.ReadKeys(s.Dir.Path())
	if err != nil {
		return nil, err
	}
	if exposed {
		command.PrintWarning(s.Streams.Err, "%s/%s has access tokens of the signing service, and other users of this machine can read it: run `chmod 600` on it.", s.Dir.Path(), signservice.KeysFile)
	}
	return &serviceKeyStore{s, service, entries, map[int]serviceKey{}}, nil
}

func (k *serviceKeyStore) entry(keyNum int) (signservice.Entry, error) {
	if keyNum < 1 || keyNum > len(k.entries) {
		return signservice.Entry{}, fmt.Errorf("there is no signature key with KEYNUM %d: %s/%s lists only %s", keyNum, k.s.Dir.Path(), signservice.KeysFile, command.Plural(len(k.entries), "key"))
	}
	return k.entries[keyNum-1], nil
}

func (k *serviceKeyStore) List() ([]workstation.SigKeyInfo, error) {
	all := make([]workstation.SigKeyInfo, len(k.entries))
	for n, e := range k.entries {
		all[n] = workstation.SigKeyInfo{KeyNum: n + 1, Name: e.AdministratorName()}
		if token, given, err := k.presetToken(n+1, n); err != nil {
			return nil, err
		} else if given {
			key, err := k.fetchKey(n+1, token)
			if err != nil {
				return nil, err
			}
			all[n] = key.info
		}
	}
	return all, nil
}

func (k *serviceKeyStore) KeyInfo(keyNum, index int) (workstation.SigKeyInfo, error) {
	key, err := k.Open(keyNum, index, "")
	if err != nil {
		return workstation.SigKeyInfo{}, err
	}
	return key.Info(), nil
}

// Open ignores the prompt, because it would describe the key with its identifier. The identifier is
// unknown without the token.
func (k *serviceKeyStore) Open(keyNum, index int, _ string) (SignatureKey, error) {
	if key, ok := k.opened[keyNum]; ok {
		return key, nil
	}
	entry, err := k.entry(keyNum)
	if err != nil {
		return nil, err
	}
	token, given, err := k.presetToken(keyNum, index)
	if err == nil && !given {
		token, err = k.s.AskPassword("Enter the token for the signature key identified by:\n"+entry.Key, sigKeyPasswords.Hint())
	}
	if err != nil {
		return nil, err
	}
	return k.fetchKey(keyNum, token)
}

// presetToken returns a token that needs no prompt, and whether there is one.
func (k *serviceKeyStore) presetToken(keyNum, index int) (string, bool, error) {
	entry, err := k.entry(keyNum)
	if err != nil || entry.Token != "" {
		return entry.Token, true, err
	}
	token, given, err := k.s.PresetPassword(sigKeyPasswords, keyNum, index)
	return textfile.Trim(token), given, err
}

func (k *serviceKeyStore) fetchKey(keyNum int, token string) (serviceKey, error) {
	entry := k.entries[keyNum-1]
	key, err := k.service.Key(k.s.Context.Context, entry.Key, token)
	if err != nil {
		return serviceKey{}, err
	}
	info, err := workstation.NewSigKeyInfo(entry.AdministratorName(), key.Public())
	if err != nil {
		return serviceKey{}, err
	}
	info.KeyNum = keyNum
	k.opened[keyNum] = serviceKey{key, info}
	return k.opened[keyNum], nil
}

// Selected returns all keys if none were selected.
func (k *serviceKeyStore) Selected() ([]int, error) {
	names, err := k.s.Dir.SelectedServiceKeys()
	if err != nil {
		return nil, err
	}
	var keyNums []int
	for n, e := range k.entries {
		if len(names) == 0 || slices.Contains(names, e.Key) {
			keyNums = append(keyNums, n+1)
		}
	}
	return keyNums, nil
}

func (k *serviceKeyStore) Select(keyNums []int) error {
	names := make([]string, len(keyNums))
	for i, n := range keyNums {
		entry, err := k.entry(n)
		if err != nil {
			return err
		}
		names[i] = entry.Key
	}
	return k.s.Dir.SelectServiceKeys(names)
}
