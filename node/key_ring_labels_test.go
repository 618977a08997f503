package node

import (
	"strconv"
	"testing"
)

func TestMetricsNameALimitedNumberOfKeyRings(t *testing.T) {
	var labels keyRingLabels
	seen := map[string]bool{}
	for i := range 2 * maxKeyRingLabels {
		seen[labels.of(strconv.Itoa(i))] = true
	}
	if len(seen) != maxKeyRingLabels+1 || !seen[otherKeyRings] || labels.of("7") != "7" {
		t.Errorf("the labels are %v", seen)
	}
}
