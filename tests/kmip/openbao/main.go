// Command openbao uses OpenBao's KMIP seal as its server does.
//
//	openbao seal|unseal SETTINGS <input >output
//
// SETTINGS is the block `seal "kmip"` as a JSON object.
package main

import (
	"context"
	"encoding/json"
	"io"
	"log"
	"os"

	wrapping "github.com/openbao/go-kms-wrapping/v2"
	"github.com/openbao/go-kms-wrapping/wrappers/kmip/v2"
)

func main() {
	ctx, seal := context.Background(), kmip.NewWrapper()
	var settings map[string]string
	check(json.Unmarshal([]byte(os.Args[2]), &settings))
	must(seal.SetConfig(ctx, wrapping.WithConfigMap(settings)))
	input := must(io.ReadAll(os.Stdin))
	if os.Args[1] == "seal" {
		check(json.NewEncoder(os.Stdout).Encode(must(seal.Encrypt(ctx, input))))
		return
	}
	var sealed wrapping.BlobInfo
	check(json.Unmarshal(input, &sealed))
	must(os.Stdout.Write(must(seal.Decrypt(ctx, &sealed))))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
