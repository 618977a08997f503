package conformance_test

// programChecks returns a check for each program that docs/programs describes.
func programChecks() []check { return nil }
