//go:build !failpoints

package failpoint

import "time"

// Now returns time.Now() in this build.
func Now() time.Time { return time.Now() }

// At marks a point. It does nothing in this build.
func At(string) {}

// Step calls do, and marks a point before and after the call.
func Step(_ string, do func() error) error { return do() }
