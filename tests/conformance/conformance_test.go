// Package conformance_test calls a cluster of five nodes with the clients of the published service, and as the programs of docs/programs do. `make conformance`
// runs it. `-run Conformance/quiet/NAME` runs some checks in the first pass.
package conformance_test

import (
	"fmt"
	"os"
	"testing"
	"time"

	kp "github.com/IBM/keyprotect-go-client"

	"tumbler/tests/harness"
)

func TestMain(m *testing.M) { os.Exit(harness.Main(m)) }

func TestConformance(t *testing.T) {
	harness.SkipUnderRaceDetector(t, "conformance")
	c := harness.NewCluster(t, 3, 2)
	trustCluster(c)
	kp.RetryWaitMax = time.Second
	c.TransferLeadership(1)
	t.Run("quiet", func(t *testing.T) {
		for i, one := range programChecks() {
			t.Run(one.name, func(t *testing.T) {
				one.run(&env{
					T: t, cluster: c, node: 3, url: "https://" + c.Node(3).Address(), ca: c.Path("pki/ca.pem"),
					instance: c.Instance, apiKey: c.APIKey, prefix: fmt.Sprintf("p1c%03d-", i),
				})
			})
		}
	})
}
