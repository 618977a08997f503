// Command server runs local-kms, whose own program listens on all addresses. scripts/localkms.mod has its libraries.
//
// Its arguments are a directory, a region and an address. It prints the address with its port, and ends when its standard input is closed.
package main

import (
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"sync"

	"github.com/nsmithuk/local-kms/src"
	"github.com/nsmithuk/local-kms/src/config"
	"github.com/nsmithuk/local-kms/src/data"
)

func main() {
	config.AWSAccountId, config.AWSRegion = "111122223333", os.Args[2]
	database := data.NewDatabase(os.Args[1])
	listener, err := net.Listen("tcp", os.Args[3])
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(listener.Addr())
	var aliases sync.Mutex // local-kms could give the same alias to two callers, which AWS does not
	go func() {
		log.Fatal(http.Serve(listener, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Header.Get("X-Amz-Target") == "TrentService.CreateAlias" {
				aliases.Lock()
				defer aliases.Unlock()
			}
			src.HandleRequest(w, r, database)
		})))
	}()
	_, _ = io.Copy(io.Discard, os.Stdin)
}
