// Command kubernetes does with a KMS plugin what kube-apiserver does from its start to its first
// Secret, with the API server's own packages.
//
//	kubernetes CONFIGURATION write <secret >stored
//	kubernetes CONFIGURATION read <stored >secret
//
// CONFIGURATION is a file with an EncryptionConfiguration. `read` prints "stale " first if the API
// server would encrypt the Secret again.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"

	configuration "k8s.io/apiserver/pkg/apis/apiserver/v1"
	"k8s.io/apiserver/pkg/storage/value"
	"k8s.io/apiserver/pkg/storage/value/encrypt/envelope/kmsv2"
	"sigs.k8s.io/yaml"
)

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func main() {
	var config configuration.EncryptionConfiguration
	must(0, yaml.UnmarshalStrict(must(os.ReadFile(os.Args[1])), &config))
	ctx, provider := context.Background(), config.Resources[0].Providers[0].KMS
	plugin := must(kmsv2.NewGRPCService(ctx, provider.Endpoint, provider.Name, provider.Timeout.Duration))

	status := must(plugin.Status(ctx))
	if status.Healthz != "ok" || status.Version != provider.APIVersion {
		log.Fatalf("the plugin is not healthy: %+v", status)
	}
	transformer, seed, cacheKey, err := kmsv2.GenerateTransformer(ctx, "conformance", plugin, true)
	if err != nil || seed.KeyID != status.KeyID {
		log.Fatalf("Encrypt fails, or does not use the key %s: %v", status.KeyID, err)
	}
	state := kmsv2.State{
		Transformer: transformer, CacheKey: cacheKey, KMSProviderName: provider.Name, ExpirationTimestamp: kmsv2.GetNowFunc("")().AddDate(0, 0, 1),
		EncryptedObjectKeyID: seed.KeyID, EncryptedObjectAnnotations: seed.Annotations,
		EncryptedObjectEncryptedDEKSource: seed.EncryptedDEKSource, EncryptedObjectEncryptedDEKSourceType: seed.EncryptedDEKSourceType,
	}
	envelope := kmsv2.NewEnvelopeTransformer(plugin, provider.Name, func() (kmsv2.State, error) { return state, nil }, "conformance")

	input, path := must(io.ReadAll(os.Stdin)), value.DefaultContext("/registry/secrets/default/database")
	if os.Args[2] == "write" {
		must(os.Stdout.Write(must(envelope.TransformToStorage(ctx, input, path))))
		return
	}
	secret, stale, err := envelope.TransformFromStorage(ctx, input, path)
	if must(stale, err) {
		fmt.Print("stale ")
	}
	must(os.Stdout.Write(secret))
}
