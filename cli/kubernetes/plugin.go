package kubernetes

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"

	"github.com/google/uuid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	kmsapi "k8s.io/kms/apis/v2"

	"tumbler/api/client"
)

// purpose is the additional authenticated data of each ciphertext. So the socket does not decrypt
// what other programs have wrapped with the same key. Stored Secrets depend on this text: never
// change it.
const purpose = "kubernetes-kms-v2"

// plugin serves KMS v2. Its key ids have the form KEY/VERSION: the UUIDs of a root key and of one
// of its versions. A new master key changes neither.
type plugin struct {
	kmsapi.UnimplementedKeyManagementServiceServer
	nodes   *nodes
	rootKey string // id or alias
	log     *slog.Logger

	logged sync.Map // the last outcome of each kind of call
}

// Status encrypts a few bytes, and reports the key id or the problem. With a problem it reports no
// key id: with the last one that it knew, kube-apiserver would go on writing forever under a key
// that is disabled, or was rotated.
func (p *plugin) Status(ctx context.Context, _ *kmsapi.StatusRequest) (*kmsapi.StatusResponse, error) {
	answer := &kmsapi.StatusResponse{Version: "v2", Healthz: "ok"}
	probe, err := p.encrypt(ctx, []byte("status"))
	if err != nil {
		answer.Healthz = p.report(ctx, "Status", p.rootKey, err)
		return answer, nil
	}
	answer.KeyId = probe.KeyId
	if p.isNew("Status", probe.KeyId) {
		p.log.Info("the root key works", "key_id", probe.KeyId)
	}
	return answer, nil
}

// Encrypt encrypts with the current version of the root key.
func (p *plugin) Encrypt(ctx context.Context, request *kmsapi.EncryptRequest) (*kmsapi.EncryptResponse, error) {
	if len(request.Plaintext) == 0 { // a node would encrypt random bytes instead
		return nil, status.Error(codes.InvalidArgument, "the plaintext is empty")
	}
	answer, err := p.encrypt(ctx, request.Plaintext)
	if err != nil {
		return nil, status.Error(codeOf(err), p.report(ctx, "Encrypt", p.rootKey, err))
	}
	p.logged.Delete("Encrypt")
	return answer, nil
}

func (p *plugin) encrypt(ctx context.Context, plaintext []byte) (*kmsapi.EncryptResponse, error) {
	return ask(ctx, p.nodes, func(ctx context.Context, node *client.KMS) (*kmsapi.EncryptResponse, error) {
		key, err := node.Metadata(ctx, p.rootKey)
		if err != nil {
			return nil, err
		}
		// The alias may move and the key may be rotated at any time. So wrap with the id, and take
		// the version from that answer.
		wrapped, err := node.Wrap(ctx, key.ID, plaintext, purpose)
		if err != nil {
			return nil, err
		}
		if wrapped.KeyVersion == nil {
			return nil, errors.New("the answer names no version of the key: check that the address is a node's API address")
		}
		return &kmsapi.EncryptResponse{Ciphertext: []byte(wrapped.Ciphertext), KeyId: key.ID + "/" + wrapped.KeyVersion.ID}, nil
	})
}

// Decrypt decrypts with the key that the request names, which need not be the key that encrypts
// now.
func (p *plugin) Decrypt(ctx context.Context, request *kmsapi.DecryptRequest) (*kmsapi.DecryptResponse, error) {
	key, version, _ := strings.Cut(request.KeyId, "/")
	if uuid.Validate(key) != nil || uuid.Validate(version) != nil {
		return nil, status.Error(codes.InvalidArgument, "the key id is not one of Tumbler: give each provider in the EncryptionConfiguration a name of its own")
	}
	unwrapped, err := ask(ctx, p.nodes, func(ctx context.Context, node *client.KMS) (client.WrapResult, error) {
		return node.Unwrap(ctx, key, string(request.Ciphertext), purpose)
	})
	if err != nil {
		return nil, status.Error(codeOf(err), p.report(ctx, "Decrypt", key, err))
	}
	p.logged.Delete("Decrypt")
	return &kmsapi.DecryptResponse{Plaintext: unwrapped.Plaintext}, nil
}

// advice says what to do about an answer of a node, by its reason code. The other answers say that
// themselves.
var advice = map[string]string{
	"KEY_NOT_FOUND_ERR": "restore the key if it was deleted (`tumbler kms key restore`). Otherwise correct --root-key, which takes an ID or an alias and no name, " +
		"or give the plugin an API key with the role Reader for this key",
	"FORBIDDEN_ERR":          "check that --root-key is the ID or an alias of the key, and put an API key with the role Reader for it into the file of --api-key-file",
	"API_KEY_NOT_FOUND_ERR":  "the plugin's API key is wrong or was deleted: put the new one into the file of --api-key-file",
	"INSTANCE_NOT_FOUND_ERR": "correct --instance; `tumbler cluster status` shows the UUID",
}

// report returns what is wrong and what to do. It also logs that, unless the last call of this kind
// had the same problem.
func (p *plugin) report(ctx context.Context, call, key string, err error) string {
	problem := fmt.Sprintf("cannot use the root key %s of Tumbler: %v", key, err)
	for reason, text := range advice {
		if client.HasReason(err, reason) {
			problem += ": " + text
		}
	}
	if !errors.Is(ctx.Err(), context.Canceled) && p.isNew(call, problem) {
		p.log.Error(call+" failed", "error", problem)
	}
	return problem
}

// isNew remembers the outcome of a kind of call, and reports whether the last one was different.
func (p *plugin) isNew(call, outcome string) bool {
	last, _ := p.logged.Swap(call, outcome)
	return last != outcome
}

func codeOf(err error) codes.Code {
	if errors.Is(err, errNoNode) {
		return codes.Unavailable
	}
	return codes.FailedPrecondition
}
