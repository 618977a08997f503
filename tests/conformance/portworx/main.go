// Command portworx stores and reads secrets with the library that Portworx uses. The library takes
// its settings from the environment.
package main

import (
	"fmt"
	"log"

	"github.com/libopenstorage/secrets"
	"github.com/libopenstorage/secrets/ibm"
	"github.com/portworx/kvdb"
	"github.com/portworx/kvdb/mem"
)

func main() {
	database := must(kvdb.New(mem.Name, "portworx/", nil, nil, nil))
	store := must(ibm.New(map[string]any{ibm.IbmKvdbKey: database}))

	must(store.PutSecret("volume", nil, nil))
	generated, _, err := store.GetSecret("volume", nil)
	fmt.Printf("generated %d bytes\n", len(must(generated, err)["volume"].(string)))

	custom := map[string]string{secrets.CustomSecretData: "true"}
	must(store.PutSecret("cloud", map[string]any{"password": "correct horse"}, custom))
	given, _, err := store.GetSecret("cloud", custom)
	fmt.Printf("read %s\n", must(given, err)["password"])
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
