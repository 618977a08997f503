// Package kp is the package in which integration_test.go of the published Go client is compiled, without a change. It gives that file the names that it
// expects, all from the real client. Only the two fixed addresses are different.
package kp

import (
	"os"

	published "github.com/IBM/keyprotect-go-client"
)

var (
	DefaultBaseURL  = os.Getenv("TUMBLER_URL")
	DefaultTokenURL = DefaultBaseURL + "/oidc/token"

	New                   = published.New
	DefaultTransport      = published.DefaultTransport
	GetFilterQueryBuilder = published.GetFilterQueryBuilder
)

const (
	Active     = published.Active
	VerboseAll = published.VerboseAll
)

type (
	API             = published.API
	ClientConfig    = published.ClientConfig
	KeyState        = published.KeyState
	ListKeysOptions = published.ListKeysOptions
	Policy          = published.Policy
	Rotation        = published.Rotation
)
