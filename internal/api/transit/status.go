package transit

import (
	"context"
	"maps"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"time"

	"tumbler/internal/service/route"
	"tumbler/kms"
)

// vaultVersion names the release of Vault whose behaviour a node has. Clients choose their fields
// by it.
const vaultVersion = "2.0.1+tumbler"

// To the clients of Vault each node is an active server without standbys, since any node takes any
// call. It is sealed while it serves no keys. Everybody may ask, so the answers have no secret, not
// even the id of the instance.

func answerEverybody(w http.ResponseWriter, r *http.Request, status int, body fields) {
	route.StateOf(r).Limits.AllowAnonymous()
	route.WriteJSON(w, status, body)
}

func (s *server) health(w http.ResponseWriter, r *http.Request) {
	isSealed, status, parameter := !s.servesKeys(r), http.StatusOK, "activecode"
	if isSealed {
		status, parameter = http.StatusServiceUnavailable, "sealedcode"
	}
	if text := r.URL.Query().Get(parameter); text != "" {
		if status, _ = strconv.Atoi(text); status < http.StatusOK || status > 599 {
			answerEverybody(w, r, http.StatusBadRequest, fields{"errors": []string{parameter + " must be from 200 to 599"}})
			return
		}
	}
	answerEverybody(w, r, status, fields{
		"initialized": true, "sealed": isSealed, "standby": false, "performance_standby": false, "enterprise": false,
		"replication_performance_mode": "disabled", "replication_dr_mode": "disabled", "replication_primary_canary_age_ms": 0,
		"server_time_utc": time.Now().Unix(), "echo_duration_ms": 0, "clock_skew_ms": 0,
		"version": vaultVersion, "cluster_name": "tumbler", "cluster_id": "",
	})
}

func (s *server) sealStatus(w http.ResponseWriter, r *http.Request) {
	answerEverybody(w, r, http.StatusOK, fields{
		"type": "tumbler", "initialized": true, "sealed": !s.servesKeys(r), "t": 0, "n": 0, "progress": 0, "nonce": "",
		"migration": false, "recovery_seal": false, "storage_type": "raft", "build_date": "",
		"version": vaultVersion, "cluster_name": "tumbler", "cluster_id": "",
	})
}

func initStatus(w http.ResponseWriter, r *http.Request) {
	answerEverybody(w, r, http.StatusOK, fields{"initialized": true})
}

func leaderStatus(w http.ResponseWriter, r *http.Request) {
	answerEverybody(w, r, http.StatusOK, fields{
		"ha_enabled": false, "is_self": false, "active_time": time.Time{}, "leader_address": "", "leader_cluster_address": "",
		"performance_standby": false, "performance_standby_last_remote_wal": 0,
	})
}

// answerTwice is like answer, for the paths whose fields old clients read beside those of the
// frame.
func answerTwice(r route.Request, data fields) route.Response {
	f, body := frame(r.Request, data, nil), maps.Clone(data)
	body["request_id"], body["data"], body["warnings"], body["mount_type"] = f.RequestID, data, f.Warnings, f.MountType
	body["lease_id"], body["renewable"], body["lease_duration"], body["wrap_info"], body["auth"] = "", false, 0, nil, nil
	return route.Response{Status: http.StatusOK, Body: body}
}

type capabilitiesRequest struct {
	Paths []string `json:"paths"`
	Path  []string `json:"path"`
}

// capabilities says in the words of Vault's policies what the caller's roles allow at paths in
// mounts.
func (s *server) capabilities(ctx context.Context, r route.Request, in capabilitiesRequest) (route.Response, error) {
	const most = 100
	if _, err := s.kms.Identify(ctx, r.Caller, kms.ActionLookupToken); err != nil {
		return route.Response{}, err
	}
	paths := append(in.Paths, in.Path...)
	if len(paths) == 0 || len(paths) > most {
		return route.Response{}, kms.ErrInvalidField.WithDetail("give 1 to %d paths", most)
	}
	byPath := fields{}
	for _, path := range paths {
		allowed := s.capabilitiesAt(ctx, r.Caller, path)
		if byPath[path] = allowed; len(paths) == 1 {
			byPath["capabilities"] = allowed
		}
	}
	return answerTwice(r, byPath), nil
}

func (s *server) capabilitiesAt(ctx context.Context, caller kms.Caller, path string) (allowed []string) {
	caller.Mount, path = splitMount(strings.Trim(path, "/"))
	for _, e := range s.inMounts {
		name, matches := matchPath(e.Path, vaultPrefix+path)
		alias, words := "", []string{map[string]string{"GET": "read", "POST": "update", "DELETE": "delete", methodList: "list"}[e.Method]}
		if e.Action == kms.ActionCreate || e.Action == kms.ActionImport {
			words = append(words, "create")
		} else if name != "" {
			alias, _ = kms.TransitAlias(caller.Mount, name)
		}
		if matches && s.kms.MayDo(ctx, caller, e.Action, alias) {
			allowed = append(allowed, words...)
		}
	}
	if slices.Sort(allowed); allowed == nil {
		return []string{"deny"}
	}
	return slices.Compact(allowed)
}

// matchPath reports whether a path fits the pattern of an endpoint, and returns its part for {key}.
func matchPath(pattern, path string) (name string, matches bool) {
	matches = slices.EqualFunc(strings.Split(pattern, "/"), strings.SplitN(path, "/", 8), func(want, given string) bool {
		if want == "{key}" {
			name = given
		}
		return want == given || strings.HasPrefix(want, "{")
	})
	return name, matches
}
