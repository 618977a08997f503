package upgrade_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"strings"
	"sync"
)

const (
	oldInstance = "0b9f0a1c-6c1e-4d55-9d0e-3f7a5c2b8e41"
	copiedRoot  = "7d1c9e52-3b0a-4f68-a1d4-52e8c07b6f93"
	copiedKey   = "c4a87f10-9e25-4b3d-8f61-0d7b3a59e2c8"
	unwrapCopy  = "POST /api/v2/keys/" + copiedRoot + "/actions/unwrap"
)

// serveOldService serves what a bridge calls. A ciphertext is "old:" and its plaintext. The service
// unwraps each once while an archive is written. Later it unwraps only that of "new".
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
			if _, again := seen.LoadOrStore(plaintext, true); plaintext != "new" && (again || !isWriting) {
				w.WriteHeader(http.StatusServiceUnavailable)
			}
			answer = object{"plaintext": encode(plaintext)}
		}
		_ = json.NewEncoder(w).Encode(answer)
	})
}

// writeBridge copies two keys, and has a data key remembered under each version of the root key.
func writeBridge(s *site) {
	s.post("/api/v2/migration/keys", object{"id": copiedRoot, "from": oldInstance, "name": "copied root key", "state": 1, "extractable": false})
	s.post("/api/v2/migration/keys", object{"id": copiedKey, "from": oldInstance, "name": "copied key", "state": 1, "extractable": true, "payload": encode(message)})
	ca, err := os.ReadFile(s.Path("aws.pem"))
	s.must(err)
	s.send(call{Request: "PUT /api/v2/migration/bridges/" + oldInstance, Body: object{
		"endpoint": fmt.Sprint("https://127.0.0.1:", oldPort), "ca": string(ca), "api_key": "of-the-old-service",
	}})
	s.send(call{Request: "PUT /api/v2/migration/limit", Body: object{"limit": 5000}})
	s.send(call{Request: unwrapCopy, Body: object{"ciphertext": "old:first"}})
	s.post("/api/v2/keys/"+copiedRoot+"/actions/rotate", object{})
	s.post("/api/v2/migration/keys/"+copiedRoot+"/remember", object{"ciphertext": "old:second", "aad": []string{"context"}})
	s.record(call{Request: unwrapCopy, Body: object{"ciphertext": "old:second", "aad": []string{"context"}}})
	s.recordGet("/api/v2/keys/"+copiedRoot+"/metadata", "/api/v2/keys/"+copiedKey, "/api/v2/migration")
}

// useBridge opens the data key under the older version, and asks the old service for another one.
func useBridge(s *site) {
	for _, plaintext := range []string{"first", "new"} {
		s.equal("the data key", s.field(s.send(call{Request: unwrapCopy, Body: object{"ciphertext": "old:" + plaintext}}), "plaintext"), encode(plaintext))
	}
}
