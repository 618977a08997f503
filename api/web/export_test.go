package web

import "time"

// A busy machine can need minutes for the RSA key of an import token.
func init() { requestTimeout = 10 * time.Minute }
