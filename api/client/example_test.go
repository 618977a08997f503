package client_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"

	"tumbler/api/client"
)

// keys is a client as in the example of NewKMS.
var keys *client.KMS

// A program needs the addresses of the nodes, the certificate of their CA, an API key, and the id
// of the instance. The client gets and renews its tokens, and tries another node if one is down.
func ExampleNewKMS() {
	keys, err := client.NewKMS(client.KMSConfig{
		Config: client.Config{
			Addresses: []string{"node1.example:8443", "node2.example:8443", "node3.example:8443"},
			CAFile:    "ca.pem",
		},
		APIKey:   os.Getenv("TUMBLER_API_KEY"),
		Instance: os.Getenv("TUMBLER_INSTANCE"),
	})
	if err != nil {
		log.Fatal(err)
	}
	defer keys.Close()

	page, err := keys.List(context.Background(), client.ListOptions{Limit: 10})
	if err != nil {
		log.Print(err)
		return
	}
	for _, key := range page {
		fmt.Println(key.ID, key.Name)
	}
}

// In envelope encryption a program encrypts its data with a data key, and stores that key only
// wrapped by a root key.
func ExampleKMS_Wrap() {
	ctx := context.Background()
	root, err := keys.Create(ctx, client.CreateKeyRequest{Name: "orders"})
	if err != nil {
		log.Fatal(err)
	}

	// Without a plaintext the node generates a data key. The last argument binds the ciphertext to
	// its use: Unwrap needs the same text.
	wrapped, err := keys.Wrap(ctx, root.ID, nil, "order 17")
	if err != nil {
		log.Fatal(err)
	}
	stored := wrapped.Ciphertext
	clear(wrapped.Plaintext) // after the program has encrypted its data with it

	unwrapped, err := keys.Unwrap(ctx, root.ID, stored, "order 17")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("the data key has", len(unwrapped.Plaintext), "bytes")
}

// An error says whether a change may have been made, and why a node has refused it.
func ExampleHasReason() {
	_, err := keys.Create(context.Background(), client.CreateKeyRequest{Name: "orders"})
	var unreachable *client.UnreachableError
	switch {
	case err == nil:
		fmt.Println("the key is created")
	case errors.Is(err, client.ErrOutcomeUnknown):
		fmt.Println("look for the key before you create it again")
	case client.HasReason(err, "MASTER_KEY_ROTATION_IN_PROGRESS"):
		fmt.Println("create the key after the rotation of the master key")
	case errors.As(err, &unreachable):
		fmt.Println("none of", len(unreachable.Attempts), "nodes answers")
	default:
		fmt.Println(err) // most errors say what to do next
	}
}

// The administration interface needs a client certificate from `tumbler pki client`.
func ExampleClient_Status() {
	admin, err := client.New(client.Config{
		Addresses: []string{"node1.example:8443"},
		CAFile:    "ca.pem",
		CertFile:  "operator.pem",
		KeyFile:   "operator-key.pem",
	})
	if err != nil {
		log.Fatal(err)
	}
	defer admin.Close()

	status, err := admin.Status(context.Background())
	if err != nil {
		log.Print(err)
		return
	}
	cluster := status.Cluster
	fmt.Printf("%d of %d nodes run, and node %d leads\n", cluster.Alive, cluster.Members, cluster.Leader)
	for _, warning := range status.Warnings {
		fmt.Println("warning:", warning)
	}
}
