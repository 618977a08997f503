// The modules that only the tests of other projects need. foreign_test.go adds these lines to a copy of go.mod, and foreign.sum to a copy of go.sum.
require (
	github.com/IBM-Cloud/hpcs-grep11-go v1.2.2
	github.com/ThalesGroup/crypto11 v1.6.2
	github.com/golang/protobuf v1.5.4
	github.com/thales-e-security/pool v0.0.2
)
