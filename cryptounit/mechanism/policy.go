package mechanism

// Profile is a named set of mechanisms, keys and rules for templates.
type Profile uint8

// Values of Profile.
const (
	Compatible Profile = iota // everything that programs may rely on
	Modern                    // nothing that is weak, or leaks through time or errors
	FIPS                      // the part of Modern that Go's validated module does in approved ways
)

// Policy says which mechanisms and keys an instance allows. The zero value allows all.
type Policy struct {
	Profile Profile
}

// IsStrict reports whether the policy refuses what only older programs need.
func (p Policy) IsStrict() bool { return p.Profile != Compatible }
