package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"path"
	"strings"
	"time"

	sopsvault "github.com/getsops/sops/v3/hcvault"
	"github.com/hashicorp/go-hclog"
	vaultwrapping "github.com/hashicorp/go-kms-wrapping/v2"
	vaulttransit "github.com/hashicorp/go-kms-wrapping/wrappers/transit/v2"
	vault "github.com/hashicorp/vault/api"
	baowrapping "github.com/openbao/go-kms-wrapping/v2"
	baotransit "github.com/openbao/go-kms-wrapping/wrappers/transit/v2"
	bao "github.com/openbao/openbao/api/v2"
	tinkvault "github.com/tink-crypto/tink-go-hcvault/v2/integration/hcvault"
	"github.com/tink-crypto/tink-go/v2/aead"
	tinkgo "github.com/tink-crypto/tink-go/v2/tink"
)

const secret = "a data key that has all 32 bytes"

// sops takes the URI of a key.
func sops(args []string) {
	encrypt := func(version string) *sopsvault.MasterKey {
		key := must(sopsvault.NewMasterKeyFromURI(args[0]))
		ok(key.Encrypt([]byte(secret)))
		contains(key.EncryptedKey, version)
		return key
	}
	old := encrypt("vault:v1:")
	rotate(old.KeyName)
	equal(must(old.Decrypt()), secret)
	equal(must(encrypt("vault:v2:").Decrypt()), secret)

	sopsvault.Token("wrong").ApplyToMasterKey(old)
	fails(errorOf(old.Decrypt()), "permission denied")
}

// tink takes the path of a key.
func tink(args []string) {
	client := must(vault.NewClient(vault.DefaultConfig()))
	direct := must(tinkvault.NewAEAD(args[0], client.Logical()))
	trust := &tls.Config{RootCAs: x509.NewCertPool()}
	trust.RootCAs.AppendCertsFromPEM(must(os.ReadFile(os.Getenv("VAULT_CACERT"))))
	uri := strings.Replace(client.Address(), "https:", "hcvault:", 1) + args[0]
	oldClient := must(must(tinkvault.NewClient(uri, trust, client.Token())).GetAEAD(uri))

	var decryptions []func()
	for _, a := range []tinkgo.AEAD{
		direct, must(tinkvault.NewAEAD(args[0], client.Logical(), tinkvault.WithLegacyContextParamater())), oldClient,
		aead.NewKMSEnvelopeAEAD2(aead.AES256GCMKeyTemplate(), direct), aead.NewKMSEnvelopeAEAD2(aead.AES256GCMKeyTemplate(), oldClient),
	} {
		for _, c := range []struct{ text, associated string }{{secret, "customer 42"}, {secret, ""}, {"", "customer 42"}} {
			ciphertext := must(a.Encrypt([]byte(c.text), []byte(c.associated)))
			if errorOf(a.Decrypt(ciphertext, []byte("customer 43"))) == nil {
				panic(fmt.Sprintf("%T decrypts with other associated data than %q", a, c.associated))
			}
			decryptions = append(decryptions, func() { equal(must(a.Decrypt(ciphertext, []byte(c.associated))), c.text) })
		}
	}
	rotate(path.Base(args[0]))
	for _, decrypt := range decryptions {
		decrypt()
	}
}

// logLines receives the lines of a log.
type logLines chan string

func (l logLines) Write(line []byte) (int, error) {
	l <- string(line)
	return len(line), nil
}

// wrapper is what the wrappers of OpenBao and Vault have in common.
type wrapper[Option, Config, Blob any] interface {
	SetConfig(context.Context, ...Option) (Config, error)
	Encrypt(context.Context, []byte, ...Option) (Blob, error)
	Decrypt(context.Context, Blob, ...Option) ([]byte, error)
	KeyId(context.Context) (string, error)
}

// unseal lets one wrapper encrypt, rotates the key, and lets another wrapper decrypt, as a server
// does after a restart. args are the settings: name=value.
func unseal[O, C, B any](args []string, first, second wrapper[O, C, B], withSettings func(map[string]string) O, withLogger func(hclog.Logger) O) {
	ctx, settings := context.Background(), map[string]string{}
	for _, arg := range args {
		name, value, _ := strings.Cut(arg, "=")
		settings[name] = value
	}
	start := func(w wrapper[O, C, B], version string) {
		log := make(logLines, 10)
		must(w.SetConfig(ctx, withSettings(settings), withLogger(hclog.New(&hclog.LoggerOptions{Output: log}))))
		equal(must(w.KeyId(ctx)), version)
		select {
		case line := <-log: // if the call renew-self fails, the line is "unable to renew token"
			contains(line, "shutting down token renewal")
		case <-time.After(time.Minute):
			panic("the wrapper still tries to renew an API key")
		}
	}
	start(first, "v1")
	sealed := must(first.Encrypt(ctx, []byte(secret)))
	rotate(settings["key_name"])
	start(second, "v2")
	equal(must(first.Decrypt(ctx, sealed)), secret)
	equal(must(second.Decrypt(ctx, sealed)), secret)
}

func unsealOpenBao(args []string) {
	unseal(args, baotransit.NewWrapper(), baotransit.NewWrapper(), baowrapping.WithConfigMap, baotransit.WithLogger)
}

func unsealVault(args []string) {
	unseal(args, vaulttransit.NewWrapper(), vaulttransit.NewWrapper(), vaultwrapping.WithConfigMap, vaulttransit.WithLogger)
}

// appRole takes a key, and the name and the secret of an API key. Vault's client encrypts with its
// token, and OpenBao's client decrypts with its own.
func appRole(args []string) {
	const login, plaintext = "auth/approle/login", "c2VjcmV0"
	key, credentials := args[0], map[string]any{"role_id": args[1], "secret_id": args[2]}

	v := must(vault.NewClient(vault.DefaultConfig()))
	fails(errorOf(v.Logical().Write(login, map[string]any{"role_id": args[1], "secret_id": "wrong"})), "Code: 4")
	v.SetToken(must(must(v.Logical().Write(login, credentials)).TokenID()))
	if ttl := must(must(v.Auth().Token().LookupSelf()).TokenTTL()); ttl < time.Minute || v.Token() == args[2] {
		panic(fmt.Sprint("the token should be new, and valid for a while, but is valid for ", ttl))
	}
	encrypted := must(v.Logical().Write("transit/encrypt/"+key, map[string]any{"plaintext": plaintext}))

	b := must(bao.NewClient(bao.DefaultConfig()))
	b.SetToken(must(must(b.Logical().Write(login, credentials)).TokenID()))
	equal(must(b.Auth().Token().RenewSelf(0)).Auth.ClientToken, b.Token())
	equal(must(b.Logical().Write("transit/decrypt/"+key, map[string]any{"ciphertext": encrypted.Data["ciphertext"]})).Data["plaintext"].(string), plaintext)
	fails(errorOf(b.Logical().Write("transit/keys/"+key+"/rotate", nil)), "permission denied")
}
