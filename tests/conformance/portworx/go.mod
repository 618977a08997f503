// This module is separate, so that Tumbler does not depend on the library, and the library gets its own version of the Go client.
module portworx

go 1.26.4

require (
	github.com/libopenstorage/secrets v0.0.0-20240416031220-a17cf7f72c6c
	github.com/portworx/kvdb v0.0.0-20200929023115-b312c7519467
)

require (
	github.com/IBM/keyprotect-go-client v0.5.1 // indirect
	github.com/google/uuid v1.3.0 // indirect
	github.com/hashicorp/go-cleanhttp v0.5.2 // indirect
	github.com/hashicorp/go-retryablehttp v0.7.1 // indirect
	github.com/sirupsen/logrus v1.9.0 // indirect
	golang.org/x/sys v0.5.0 // indirect
)

// Only other secret stores of the library need these, and `go mod tidy` cannot load them.
exclude (
	github.com/portworx/sched-ops v1.20.4-rc1
	k8s.io/client-go v12.0.0+incompatible
)
