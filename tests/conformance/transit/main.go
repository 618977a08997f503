// Command transit calls a cluster through the packages of programs that were written for Vault. Its
// first argument names the program. The packages take their settings from the environment. It
// prints "ok", or panics.
package main

import (
	"bytes"
	"fmt"
	"os"

	vault "github.com/hashicorp/vault/api"
)

func main() {
	programs := map[string]func(args []string){"sops": sops, "tink": tink, "cosign": cosign, "openbao": unsealOpenBao, "vault": unsealVault, "approle": appRole}
	programs[os.Args[1]](os.Args[2:])
	fmt.Println("ok")
}

// rotate rotates a key, as a Manager.
func rotate(key string) {
	config := &vault.Config{Address: os.Getenv("TUMBLER_URL")}
	ok(config.ConfigureTLS(&vault.TLSConfig{CACert: os.Getenv("TUMBLER_CA")}))
	manager := must(vault.NewClient(config))
	manager.SetToken(os.Getenv("TUMBLER_API_KEY"))
	must(manager.Logical().Write("transit/keys/"+key+"/rotate", nil))
}

func ok(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	ok(err)
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func equal[T string | []byte](got T, want string) {
	if string(got) != want {
		panic(fmt.Sprintf("got %q, not %q", got, want))
	}
}

func contains[T string | []byte](got T, want string) {
	if !bytes.Contains([]byte(got), []byte(want)) {
		panic(fmt.Sprintf("%q does not contain %q", got, want))
	}
}

// fails checks that err has a text.
func fails(err error, want string) { contains(fmt.Sprint(err), want) }
