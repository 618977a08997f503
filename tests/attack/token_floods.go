package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"tumbler/api/client"
)

// fetchTokens gets a token for each API key in secrets.
func (t *target) fetchTokens(ctx context.Context) error {
	for role, secret := range t.secrets {
		form := url.Values{"grant_type": {"urn:ibm:params:oauth:grant-type:apikey"}, "apikey": {secret}}.Encode()
		response, err := floodWorker{target: t}.send(ctx, "", tokenPath, int64(len(form)), strings.NewReader(form))
		if err != nil {
			return err
		}
		var answer struct {
			Token string `json:"access_token"`
		}
		err = json.NewDecoder(response.Body).Decode(&answer)
		response.Body.Close()
		if err != nil || response.StatusCode != http.StatusOK {
			return errors.Join(err, fmt.Errorf("getting a token for the role %s: %s", role, response.Status))
		}
		t.tokens[role] = answer.Token
	}
	return nil
}

// callerFloods returns the floods of clients that have a token.
func callerFloods() []attempt {
	return []attempt{
		flood("bodies of 4 MiB from a Reader without the last byte", 150, postUnfinished("Reader", bulkPath, bulkBody)),
		flood("bodies of 4 MiB from a Manager without the last byte", 150, postUnfinished("Manager", bulkPath, bulkBody)),
		flood("bodies of 100 KiB from a Manager without the last byte", 400, postUnfinished("Manager", keysPath, 100<<10)),
		flood("HTTP/2 connections from a Manager with 2,000 requests whose bodies do not end", 20, unfinishedStreams("Manager", 2000, 8000, 4<<10)),
		flood("HTTP/2 connections from a Manager with 32 requests whose bodies stop after 60 KiB", 500, unfinishedStreams("Manager", 32, 0, 60<<10)),
		flood("clients that wrap data as fast as they can", 100, repeatRequest(http.MethodPost, "Manager", func(t *target) string {
			return keysPath + "/" + t.rootKeyID + "/actions/wrap"
		}, "{}")),
		flood("clients that create 300 keys with 30 long tags in each call", 100, repeatRequest(http.MethodPost, "Manager", func(*target) string { return bulkPath }, keysWithTags(300, 30))),
		flood("clients that request a list of all keys and do not read it", 150, unreadList),
		flood("clients that request a sorted list of all keys as fast as they can", 100, repeatRequest(http.MethodGet, "Reader", func(*target) string {
			return fmt.Sprintf("%s?limit=%d&sort=name,-creationDate", keysPath, initialKeys)
		}, "")),
		flood("clients that send 4 MiB of empty keys in each call", 16, repeatRequest(http.MethodPost, "Manager", func(*target) string { return bulkPath }, emptyKeys(bulkBody))),
		flood("clients that send 100 KiB of empty keys in each call", 100, repeatRequest(http.MethodPost, "Manager", func(*target) string { return keysPath }, emptyKeys(100<<10))),
		flood("clients that create import tokens as fast as they can", 50, repeatRequest(http.MethodPost, "Manager", func(*target) string { return "/api/v2/import_token" }, "{}")),
		flood("clients that all change the policy of one key", 100, repeatRequest(http.MethodPut, "Manager", func(t *target) string {
			return keysPath + "/" + t.rootKeyID + "/policies"
		}, `{"metadata":{"collectionType":"application/vnd.ibm.kms.policy+json"},"resources":[{"rotation":{"enabled":false}}]}`)),
		flood("clients that create keys of 7,500 bytes as fast as they can", 64, createKeys(1, 7500)),
		flood("clients that import 2,000 keys in each call as fast as they can", 16, createKeys(client.MaxBulk, 32)),
	}
}

// emptyKeys returns a request body of about size bytes with empty keys. Decoded, an empty key needs
// a hundred times as much memory as its text.
func emptyKeys(size int) string {
	const start, key, end = `{"resources":[{}`, `,{}`, `]}`
	return start + strings.Repeat(key, (size-len(start+end))/len(key)) + end
}

// keysWithTags returns the body of a call that creates keys. Each key has tags of the largest
// allowed size: 90 characters of 4 bytes each.
func keysWithTags(keys, tags int) string {
	const kind = "application/vnd.ibm.kms.key+json"
	text := fmt.Sprintf("%q", strings.Repeat("\U00020000", 90))
	key := fmt.Sprintf(`{"type":%q,"name":%s,"tags":[%s]}`, kind, text, strings.Join(slices.Repeat([]string{text}, tags), ","))
	return fmt.Sprintf(`{"metadata":{"collectionType":%q,"collectionTotal":%d},"resources":[%s]}`, kind, keys, strings.Join(slices.Repeat([]string{key}, keys), ","))
}

// unreadList requests a long list, and reads only the first bytes of the answer.
func unreadList(ctx context.Context, p floodWorker) error {
	raw, err := p.dialTLS(ctx, "http/1.1")
	if err != nil {
		return err
	}
	defer context.AfterFunc(ctx, func() { raw.Close() })()
	defer raw.Close()
	fmt.Fprintf(raw, "GET /api/v2/keys?limit=%d HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer %s\r\nBluemix-Instance: %s\r\n\r\n",
		initialKeys, p.tokens["Reader"], p.Instance)
	if _, err := raw.Read(make([]byte, 1<<10)); err != nil {
		return err
	}
	p.ready()
	<-ctx.Done()
	return nil
}

// createKeys returns the work of a worker that creates keys without a pause: perCall keys in each
// call, with payloads of size bytes.
func createKeys(perCall, size int) func(context.Context, floodWorker) error {
	return repeatedly(func(ctx context.Context, p floodWorker) error {
		kms, err := client.NewKMS(p.kmsConfig(1, p.secrets["Manager"]))
		if err != nil {
			return err
		}
		defer kms.Close()
		for {
			if perCall == 1 {
				_, err = kms.Create(ctx, client.CreateKeyRequest{Name: "flood", Extractable: true, Payload: make([]byte, size)})
			} else {
				keys := make([]client.BulkKey, perCall)
				for n := range keys {
					keys[n].Name, keys[n].Payload = "flood", make([]byte, size)
				}
				_, err = kms.CreateMany(ctx, keys)
			}
			if err != nil {
				return err
			}
		}
	})
}
