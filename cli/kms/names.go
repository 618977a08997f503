package kms

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"

	"github.com/google/uuid"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// keyArgument says in the help what the argument KEY is.
const keyArgument = "KEY is the key's ID, one of its aliases, or its name if no other key has that name."

var allStates = []int{client.KeyPreActive, client.KeyActive, client.KeySuspended, client.KeyDeactivated, client.KeyDestroyed}

// useKey calls use with the key that the command's argument names. An alias comes before a name, as
// for programs: whoever creates a key with that name must not be able to disturb those who use the
// alias. So an ID or alias costs no further call.
func useKey[T any](ctx context.Context, i *command.Invocation, use func(kms *client.KMS, idOrAlias string) (T, error)) (result T, err error) {
	kms, err := i.KMSClient(ctx)
	if err != nil {
		return result, err
	}
	word := i.Args[0]
	result, err = use(kms, word)
	if !hasStatus(err, http.StatusNotFound) && !hasStatus(err, http.StatusForbidden) { // an API key for some keys only is not told whether an alias exists
		return result, err
	}
	found, failed := keysCalled(ctx, kms, word, false)
	if failed != nil || len(found) == 0 || isAliasInUse(found, word) {
		return result, errors.Join(err, failed)
	}
	if len(found) > 1 {
		return result, ambiguousKey(i, word, found)
	}
	noteName(i, word, found[0])
	return use(kms, found[0].ID)
}

// isAliasInUse reports whether one of the keys has the alias now. A deleted key lists its aliases,
// but has freed them.
func isAliasInUse(keys []client.Key, alias string) bool {
	return slices.ContainsFunc(keys, func(k client.Key) bool { return k.State != client.KeyDestroyed && slices.Contains(k.Aliases, alias) })
}

// noteName tells the user if word has led to a key by its name. The user may have meant an alias
// that was removed, or whose key was purged: the cluster keeps no trace of those.
func noteName(i *command.Invocation, word string, k client.Key) {
	if slices.Contains(k.Aliases, word) || strings.Contains(word, " ") { // an alias has no spaces
		return
	}
	beforeResult(i, func() {
		command.PrintLine(i.Streams.Err, "Note: found no alias %q, and took the key with that name:\n  %s", word, k.ID)
	})
}

// beforeResult calls note when the command has a result, and not earlier: the first line of a
// failure must be FAILED.
func beforeResult(i *command.Invocation, note func()) {
	earlier := i.BeforeResult
	i.BeforeResult = func() error {
		note()
		if earlier == nil {
			return nil
		}
		return earlier()
	}
}

// confirmUncoveredName asks before an alias is removed from a key, if commands would then take the
// alias for the name of another key.
func confirmUncoveredName(ctx context.Context, i *command.Invocation, kms *client.KMS, id, alias string) error {
	found, err := keysCalled(ctx, kms, alias, false)
	other := slices.IndexFunc(found, func(k client.Key) bool { return k.Name == alias && !strings.EqualFold(k.ID, id) })
	if err != nil || other < 0 || !isAliasInUse(found, alias) {
		return err
	}
	return i.Confirm("Delete alias %s? It is also the name of another key,\n%s, which commands will then use instead.", alias, found[other].ID)
}

// keyToChange connects, and finds the key that the command's first argument names, as findKey does.
func keyToChange(ctx context.Context, i *command.Invocation, deleted bool) (kms *client.KMS, idOrAlias string, err error) {
	if kms, err = i.KMSClient(ctx); err != nil {
		return nil, "", err
	}
	idOrAlias, err = findKey(ctx, i, kms, i.Args[0], deleted)
	return kms, idOrAlias, err
}

// findKey returns the ID of the key that word names, for a command that changes the key or gives
// access to it. It rejects a word that is the alias of one key and the name of another. deleted
// says whether the command is for deleted keys. If findKey finds no key, it returns word, and the
// node says what is wrong.
func findKey(ctx context.Context, i *command.Invocation, kms *client.KMS, word string, deleted bool) (idOrAlias string, err error) {
	found, err := keysCalled(ctx, kms, word, deleted)
	switch {
	case err != nil || len(found) == 0:
		return word, err
	case len(found) > 1:
		return "", ambiguousKey(i, word, found)
	}
	noteName(i, word, found[0])
	return found[0].ID, nil
}

// keysCalled returns the key with the alias word, and the keys with that name. Among those it
// prefers deleted keys if deleted is true, and the others if it is false. It returns none if word
// is an ID, or if the caller may not list keys.
//
// A deleted key counts by the aliases that it had, until another key takes them. So a freed alias
// does not lead to a key that only has that name.
func keysCalled(ctx context.Context, kms *client.KMS, word string, deleted bool) ([]client.Key, error) {
	if word == "" || isID(word) {
		return nil, nil
	}
	const most = 5000
	keys, err := kms.List(ctx, client.ListOptions{Search: word, Exact: true, States: allStates, Limit: most})
	if hasStatus(err, http.StatusForbidden) {
		return nil, nil
	}
	if err != nil || len(keys) == most { // further keys may follow, so none is certain to be the only one
		return keys, err
	}
	keys = slices.DeleteFunc(keys, func(k client.Key) bool { return k.Name != word && !slices.Contains(k.Aliases, word) }) // the search ignores case
	if !deleted && isAliasInUse(keys, word) {
		return slices.DeleteFunc(keys, func(k client.Key) bool { return k.State == client.KeyDestroyed }), nil
	}
	suitable := slices.DeleteFunc(slices.Clone(keys), func(k client.Key) bool {
		return (k.State == client.KeyDestroyed) != deleted && !slices.Contains(k.Aliases, word)
	})
	if len(suitable) > 0 {
		return suitable, nil
	}
	return keys, nil
}

func isID(word string) bool { return len(word) == len(uuid.Nil.String()) && uuid.Validate(word) == nil }

func hasStatus(err error, status int) bool {
	var answer *client.KMSError
	return errors.As(err, &answer) && answer.Status == status
}

func ambiguousKey(i *command.Invocation, word string, keys []client.Key) error {
	found := make([]command.Candidate, len(keys))
	for n, k := range keys {
		remark := keyState(k.State) + ", created " + formatDate(k.CreationDate)
		if len(k.Aliases) > 0 {
			remark += ", alias " + strings.Join(k.Aliases, ", ")
		}
		found[n] = command.Candidate{ID: k.ID, Name: k.Name, Remark: remark}
	}
	return i.AmbiguousError(word, "key", found)
}

// confirmKey finds the key that the command's argument names, and asks a question about it. The
// question has one %s, for the key.
func confirmKey(ctx context.Context, i *command.Invocation, deleted bool, question string) (kms *client.KMS, idOrAlias string, err error) {
	if kms, idOrAlias, err = keyToChange(ctx, i, deleted); err != nil {
		return nil, "", err
	}
	key := i.Args[0]
	if idOrAlias != key {
		key += " (" + idOrAlias + ")"
	}
	return kms, idOrAlias, i.Confirm(question, key)
}
