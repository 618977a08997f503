// Package sitename says what the name of a site may contain. Such a name needs no quoting in a
// shell command or in the label of a metric.
package sitename

import (
	"fmt"
	"regexp"
)

var pattern = regexp.MustCompile(`^[a-z0-9]([a-z0-9-]{0,30}[a-z0-9])?$`)

// Check returns an error unless name has 1 to 32 lowercase letters, digits and inner hyphens.
func Check(name string) error {
	if !pattern.MatchString(name) {
		return fmt.Errorf("%.40q is not a site name: use 1 to 32 lowercase letters, digits and inner hyphens, such as frankfurt-1", name)
	}
	return nil
}
