//go:build linux

package main

import (
	"bytes"
	"context"
	cryptorand "crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"time"

	kp "github.com/IBM/keyprotect-go-client"
)

// caller makes calls with IBM's Key Protect client, one after the other, and records them in the
// history.
type caller struct {
	workload   *workload
	client     *kp.Client
	number     int
	random     *rand.Rand
	unanswered bool  // the last call got no answer
	refusal    error // a node has refused a call because of a rotation
}

// randomCall makes a random call with a random key.
func (c *caller) randomCall(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	keys, writesOnly := c.workload.keys, c.workload.writesOnly.Load()
	k, p := keys.random(c.random), c.random.IntN(100)
	if last := c.workload.lastChanged.Load(); last != nil && p >= 40 && p%2 == 0 && !writesOnly {
		k = last
	}
	switch {
	case k == nil, p < 30 && keys.count() < maxKeys, writesOnly && p < 60:
		c.create(ctx)
	case p < 37, writesOnly:
		c.remove(ctx, k)
	case p < 40:
		c.disable(ctx, k)
	case p < 44:
		c.rotate(ctx, k)
	case p < 50:
		c.list(ctx, k.bucket(), c.workload.keys.inBucket(k.bucket())...)
	case p < 70:
		c.wrap(ctx, k)
	default:
		c.unwrap(ctx, k)
	}
}

func (c *caller) create(ctx context.Context) {
	k := c.workload.keys.newKey()
	began, at := c.workload.history.now(), time.Now()
	made, answer := c.client.CreateRootKey(ctx, k.name, nil)
	result, err := c.classify(answer)
	if err != nil {
		c.workload.fail("creating %s: %w", k.name, err)
		return
	}
	if result == rejected {
		if !c.workload.lacksLink(answer) {
			c.refusal = answer // a new key conflicts with no other call
		}
		c.workload.keys.discard(k)
		return
	}
	c.workload.history.record(c.number, k.name, began, create, result)
	if result == succeeded {
		c.workload.reportWrite(at)
		c.workload.keys.markCreated(k, made.ID)
		c.workload.keys.addVersion(k)
		c.workload.acknowledged.add("keys.create", made.ID)
		c.wrap(ctx, k)
		c.workload.lastChanged.Store(k)
	}
}

func (c *caller) remove(ctx context.Context, k *key) {
	c.workload.keys.markEndSent(k)
	c.workload.lastChanged.Store(k)
	began, at := c.workload.history.now(), time.Now()
	_, err := c.client.DeleteKey(ctx, k.id, kp.ReturnMinimal)
	result, err := c.classify(err)
	if err != nil {
		c.workload.fail("deleting %s: %w", k.name, err)
		return
	}
	c.workload.history.record(c.number, k.name, began, remove, result)
	if result == succeeded {
		c.workload.reportWrite(at)
		c.workload.acknowledged.add("keys.delete", k.id)
	}
	if result == succeeded || result == keyIsDeleted {
		c.workload.keys.markEnded(k)
	}
}

func (c *caller) disable(ctx context.Context, k *key) {
	c.workload.keys.markEndSent(k)
	c.workload.lastChanged.Store(k)
	began := c.workload.history.now()
	result, err := c.classify(c.client.DisableKey(ctx, k.id))
	if err != nil {
		c.workload.fail("disabling %s: %w", k.name, err)
		return
	}
	c.workload.history.record(c.number, k.name, began, disable, result)
	if result == succeeded {
		c.workload.disabled.Add(1)
	}
}

// rotate adds a version to a key. Other clients wrap with the key meanwhile.
func (c *caller) rotate(ctx context.Context, k *key) {
	c.workload.lastChanged.Store(k)
	began := c.workload.history.now()
	result, err := c.classify(c.client.Rotate(ctx, k.id, ""))
	if err != nil {
		c.workload.fail("rotating %s: %w", k.name, err)
		return
	}
	c.workload.history.record(c.number, k.name, began, use, result)
	if result == succeeded {
		c.workload.keys.addVersion(k)
		c.workload.rotated.Add(1)
	}
	c.wrap(ctx, k)
}

// list searches for keys, and records for each of names whether it is in the list.
func (c *caller) list(ctx context.Context, search string, names ...string) {
	began, limit := c.workload.history.now(), uint32(4*bucketSize)
	answer, err := c.client.ListKeys(ctx, &kp.ListKeysOptions{Search: &search, Limit: &limit})
	if result, err := c.classify(err); result != succeeded {
		if err != nil {
			c.workload.fail("listing %s: %w", search, err)
		}
		return
	}
	listed := map[string]string{}
	for _, k := range answer.Keys {
		listed[k.Name] = k.ID
	}
	for _, name := range names {
		id, there := listed[name]
		if there {
			c.workload.keys.markFound(name, id)
			c.workload.history.record(c.number, name, began, list, succeeded)
		} else {
			c.workload.history.record(c.number, name, began, list, keyNotFound)
		}
	}
}

func (c *caller) wrap(ctx context.Context, k *key) observation {
	data := make([]byte, 32)
	cryptorand.Read(data)
	data = []byte(base64.StdEncoding.EncodeToString(data)) // the Key Protect client expects base64
	began := c.workload.history.now()
	wrapped, err := c.client.WrapV2(ctx, k.id, data, nil)
	result, err := c.classify(err)
	if err != nil {
		c.workload.fail("wrapping under %s: %w", k.name, err)
		return result
	}
	c.workload.history.record(c.number, k.name, began, use, result)
	if result == succeeded {
		c.workload.keys.saveWrapped(k, wrappedKey{data, []byte(wrapped.CipherText), wrapped.KeyVersion.ID})
	}
	return result
}

func (c *caller) unwrap(ctx context.Context, k *key) {
	wraps := c.workload.keys.savedWrapped(k)
	if len(wraps) == 0 {
		c.wrap(ctx, k)
		return
	}
	if _, err := c.unwrapAndCompare(ctx, k, wraps[c.random.IntN(len(wraps))]); err != nil {
		c.workload.fail("unwrapping under %s: %w", k.name, err)
	}
}

// unwrapAndCompare unwraps a data key, and returns an error if the result is not the original data
// key.
func (c *caller) unwrapAndCompare(ctx context.Context, k *key, w wrappedKey) (observation, error) {
	began := c.workload.history.now()
	got, err := c.client.Unwrap(ctx, k.id, w.ciphertext, nil)
	result, err := c.classify(err)
	if err != nil {
		return result, err
	}
	c.workload.history.record(c.number, k.name, began, use, result)
	if result == succeeded && !bytes.Equal(got, w.data) {
		return result, errors.New("the key unwraps to another data key than it wrapped")
	}
	return result, nil
}

// verifyKey checks that a key has its acknowledged versions and unwraps what it has wrapped, or
// that a client has sent a request to delete or disable it.
func (c *caller) verifyKey(ctx context.Context, k *key) error {
	if k.id == "" {
		// Its creation got no answer, so the key may exist or not. A round leaves thousands of such
		// keys, and only an exact search does not read all keys.
		ctx, cancel := context.WithTimeout(ctx, callTimeout)
		defer cancel()
		c.list(ctx, "exact:"+k.name, k.name)
		return nil
	}
	var err error
	if len(k.wraps) == 0 {
		err = c.verifyCall(ctx, k, func(ctx context.Context) (observation, error) { return c.wrap(ctx, k), nil })
	}
	for i := 0; i < len(k.wraps) && err == nil; i++ {
		err = c.verifyCall(ctx, k, func(ctx context.Context) (observation, error) { return c.unwrapAndCompare(ctx, k, k.wraps[i]) })
	}
	if err != nil || k.versions < 2 {
		return err
	}
	return c.verifyCall(ctx, k, func(ctx context.Context) (observation, error) {
		found, err := c.client.ListKeyVersions(ctx, k.id, &kp.ListKeyVersionsOptions{Limit: new(uint32(k.versions))})
		if err == nil && !k.hasEnded && len(found.KeyVersion) < k.versions {
			return succeeded, fmt.Errorf("it has %d versions, but %d were acknowledged", len(found.KeyVersion), k.versions)
		}
		return c.classify(err)
	})
}

// verifyCall repeats a call until it gets an answer, and returns an error if the key is lost.
func (c *caller) verifyCall(ctx context.Context, k *key, do func(context.Context) (observation, error)) error {
	again := time.NewTicker(50 * time.Millisecond)
	defer again.Stop()
	for {
		call, cancel := context.WithTimeout(ctx, callTimeout)
		result, err := do(call)
		cancel()
		switch hasEnded := result == keyIsDeleted || result == keyIsDisabled; {
		case err != nil:
			return err
		case hasEnded && c.workload.keys.wasEndSent(k):
			c.workload.keys.markEnded(k)
			return nil
		case hasEnded:
			return fmt.Errorf("the %v, but no client has asked for that", result)
		case result == keyNotFound:
			return errors.New("the cluster does not have the key")
		case result == succeeded:
			return nil
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("no answer within %v", recoveryTimeout)
		case <-again.C:
		}
	}
}

// rejected is the result of a call that a node rejected for a reason that does not show the state
// of the key. The call has changed nothing.
const rejected observation = 255

// classify returns what the error of a call says about the key. If no client should ever get this
// answer, classify also returns the error.
func (c *caller) classify(err error) (observation, error) {
	c.unanswered = false
	var answer *kp.Error
	switch {
	case err == nil:
		return succeeded, nil
	case !errors.As(err, &answer):
		c.unanswered = true
		return outcomeUnknown, nil // the connection failed before the answer
	}
	code := string(answer.BodyContent)
	switch {
	case strings.Contains(code, "KEY_ACTION_INVALID_STATE_ERR") && strings.Contains(code, " is disabled"):
		return keyIsDisabled, nil
	case answer.StatusCode == http.StatusGone, strings.Contains(code, "KEY_DELETED_ERR"), strings.Contains(code, "KEY_ACTION_INVALID_STATE_ERR"):
		return keyIsDeleted, nil
	case strings.Contains(code, "KEY_NOT_FOUND_ERR"):
		return keyNotFound, nil
	case strings.Contains(code, "MASTER_KEY_ROTATION_IN_PROGRESS"):
		c.refusal = err
		return rejected, nil
	case strings.Contains(code, "CONFLICT_ERR"), c.workload.lacksLink(err):
		return rejected, nil // this call has changed nothing
	case answer.StatusCode >= http.StatusInternalServerError:
		return outcomeUnknown, nil
	}
	return outcomeUnknown, err
}
