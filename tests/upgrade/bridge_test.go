package upgrade_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"strings"
	"sync"

	"tumbler/tests/harness"
)

const (
	oldInstance = "0b9f0a1c-6c1e-4d55-9d0e-3f7a5c2b8e41"
	copiedRoot  = "7d1c9e52-3b0a-4f68-a1d4-52e8c07b6f93"
	copiedKey   = "c4a87f10-9e25-4b3d-8f61-0d7b3a59e2c8"
)

// serveOldService serves what a bridge calls. A ciphertext is "old:" and its plaintext. The service
// unwraps each once while an archive is written. Later it unwraps only that of "new". It never
// unwraps that of "refused".
func serveOldService(s *site) {
	var seen sync.Map
	isWriting := s.bin != ""
	s.serveTLS(oldPort, func(w http.ResponseWriter, r *http.Request) {
		var in struct{ Ciphertext string }
		answer := object{"metadata": object{"collectionType": "application/vnd.ibm.kms.key+json"}}
		switch {
		case r.URL.Path == "/identity/token" && r.FormValue("apikey") == "of-the-old-service":
			answer = object{"access_token": "old", "expires_in": 3600}
		case r.Header.Get("Authorization") != "Bearer old":
			w.WriteHeader(http.StatusUnauthorized)
		case json.NewDecoder(r.Body).Decode(&in) == nil:
			plaintext := strings.TrimPrefix(in.Ciphertext, "old:")
			if plaintext == "refused" {
				w.WriteHeader(http.StatusForbidden)
			} else if _, again := seen.LoadOrStore(plaintext, true); plaintext != "new" && (again || !isWriting) {
				w.WriteHeader(http.StatusServiceUnavailable)
			}
			answer = object{"plaintext": encode(plaintext)}
		}
		_ = json.NewEncoder(w).Encode(answer)
	})
}

// writeBridge copies two keys, and has a data key remembered under each version of the root key.
func writeBridge(s *site) {
	s.send(copyRootKey(copiedRoot, oldInstance))
	s.post("/api/v2/migration/keys", object{"id": copiedKey, "from": oldInstance, "name": "copied key", "state": 1, "extractable": true, "payload": encode(message)})
	s.switchBridgeOn(oldInstance)
	s.send(call{Request: "PUT /api/v2/migration/limit", Body: object{"limit": 5000}})
	s.send(unwrapOld(copiedRoot, "first"))
	s.post("/api/v2/keys/"+copiedRoot+"/actions/rotate", object{})
	s.post("/api/v2/migration/keys/"+copiedRoot+"/remember", object{"ciphertext": "old:second", "aad": []string{"context"}})
	s.record(unwrapOld(copiedRoot, "second", "context"))
	s.recordGet("/api/v2/keys/"+copiedRoot+"/metadata", "/api/v2/keys/"+copiedKey)
}

// useBridge opens the data key under the older version, and asks the old service for another one.
func useBridge(s *site) {
	for _, plaintext := range []string{"first", "new"} {
		s.equal("the data key", s.field(s.send(unwrapOld(copiedRoot, plaintext)), "plaintext"), encode(plaintext))
	}
}

// copyRootKey returns the call that copies a root key of an old service.
func copyRootKey(id, instance string) call {
	return call{Request: "POST /api/v2/migration/keys", Body: object{"id": id, "from": instance, "name": "copied root key", "state": 1, "extractable": false}}
}

// unwrapOld returns the call that opens the old ciphertext of a data key.
func unwrapOld(key, dataKey string, aad ...string) call {
	return call{Request: "POST " + keys + key + "/actions/unwrap", Body: object{"ciphertext": "old:" + dataKey, "aad": aad}}
}

func (s *site) switchBridgeOn(instance string) {
	s.send(call{Request: "PUT /api/v2/migration/bridges/" + instance, Body: object{
		"endpoint": fmt.Sprint("https://127.0.0.1:", oldPort), "ca": s.ReadFile("aws.pem"), "api_key": "of-the-old-service",
	}})
}

// writeDataKeys leaves what stays after a migration: data keys under three versions of a root key,
// whose bridge is off. One call has failed before that.
func writeDataKeys(s *site) {
	const instance, root = "5e2a7c41-8d3b-4f09-b6e5-1c9d0a47f382", "92b6d0e3-47a1-4c58-8e2f-6a3c5d71b904"
	s.send(copyRootKey(root, instance))
	s.switchBridgeOn(instance)
	var unwraps []call
	for version := range 3 {
		if version > 0 {
			s.post(keys+root+"/actions/rotate", object{})
		}
		served, listed := unwrapOld(root, fmt.Sprint("served ", version)), unwrapOld(root, fmt.Sprint("listed ", version), "volume", "7")
		s.send(served)
		s.post("/api/v2/migration/keys/"+root+"/remember", listed.Body)
		unwraps = append(unwraps, served, listed)
	}
	s.send(unwrapOld(root, "refused").rejected(http.StatusConflict))
	s.send(call{Request: "DELETE /api/v2/migration/bridges/" + instance})
	for _, c := range unwraps {
		s.equal("the data key", s.field(s.record(c), "plaintext"), encode(strings.TrimPrefix(s.field(c.Body, "ciphertext"), "old:")))
	}
}

// writeNewestDataKey also records the counts of all bridges, which no later kind changes.
func writeNewestDataKey(s *site) {
	s.equal("the data key", s.field(s.record(unwrapOld(copiedRoot, "newest")), "plaintext"), encode("newest"))
	s.recordGet("/api/v2/migration")
}

// remains has the number of blobs of KMS keys, and that of remembered data keys.
func (s *site) remains() string {
	return s.field(s.get(admin+"status"), "cluster", "blobs", "kms") + " blobs, " + s.field(s.get("/api/v2/migration"), "data_keys") + " data keys"
}

// writePurgedKey purges a key while a rotation rewraps. Its material stays until the rewrap ends,
// and a backup is made before that. Its id stays taken for good.
func writePurgedKey(s *site) {
	const id = "3f8e1b67-c052-4a9d-97b4-e6d2a80c5f13"
	before := s.remains()
	s.send(copyRootKey(id, oldInstance))
	s.send(unwrapOld(id, "purged"))
	s.post(keys+id+"/actions/rotate", object{})
	unwrap, with := s.wrap(id), s.remains()
	s.send(call{Request: "DELETE " + keys + id})

	// A rotation with key parts waits for its commit, so the limit is set before the rewrap begins.
	parts := s.MustAddParts(2)
	s.MustLoadParts(parts, "--policy", "online")
	s.MustRun("tke", "rotation", "throttle", "1")
	s.MustCommitMasterKey()
	s.WaitRotation(1, "some keys to be rewrapped", harness.PartlyRewrapped)
	s.purge(id)
	s.saveBackup(s.Path("purged.tumbler"), "--unit", "2")
	s.equal("what the backup has", s.remains(), with)
	s.MustCancelRotation()
	for _, part := range parts {
		s.run("tke mk-rm --yes --keynum " + part)
	}

	s.keep(before)
	s.waitForSweep()
	s.record(unwrap.rejected(http.StatusNotFound))
	s.record(call{Request: "POST " + keys + id + "/restore", Status: http.StatusNotFound})
	s.record(copyRootKey(id, oldInstance).rejected(http.StatusConflict))
}

func (s *site) waitForSweep() {
	s.WaitFor("the purged key to leave "+kept[string](s), func() (bool, string) {
		now := s.remains()
		return now == kept[string](s), now
	})
}

// sweepPurgedKey restores that backup, in which only some keys are under the new master key.
func sweepPurgedKey(s *site) {
	s.restore(s.Path("purged.tumbler"))
	s.waitForSweep()
	s.repeatCalls(s.kind)
	s.repeatCalls("root keys")
}
