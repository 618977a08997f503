package tworeleases_test

import (
	"fmt"
	"testing"

	"tumbler/api/client"
	"tumbler/tests/fixtures/stolenfiles"
)

// createVault has the old release seal credentials and a managed key under a KEK.
func (u *upgrade) createVault() {
	u.ReplaceFile("self.key", u.APIKey)
	u.MustRun("vault", "create", "old")
	u.MustRun("keystore", "create", "self", "--type", "kms", "--endpoint", "https://"+u.Node(1).Address(),
		"--endpoint-ca", u.ClientConfig().CAFile, "--remote-instance", u.Instance, "--credentials-file", u.Path("self.key"))
	u.MustRun("keystore", "create", "here", "--type", "internal", "--group", "here")
	u.MustRun("template", "create", "aes", "--to", "kms:here")
	u.MustRun("key", "create", "managed", "--template", "aes")
	u.uses = append(u.uses, func(*testing.T) { u.WaitForSuccess("keystore", "status", "self") })
}

func (u *upgrade) waitForRetirement(t *testing.T) {
	r := u.WaitRotation(1, "the retirement of the old master key", func(s client.RotationStatus) bool {
		return s.Retirement != nil && s.Retirement.Order == s.Order.Number && s.Retirement.State == client.RetirementDone
	}).Retirement
	if r.VaultsLeft != 0 || r.UntaggedRecords != 0 {
		t.Errorf("the retirement has left records of the old release: %+v", r)
	}
}

// rotateAndRetire checks that one rotation removes the blobs under all earlier master keys.
func (u *upgrade) rotateAndRetire(t *testing.T) {
	history, err := u.Admin().Rotations(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	oldFiles := func() (all []string) {
		for _, number := range u.All() {
			for _, r := range history.Rotations {
				_, files, err := stolenfiles.FindBlobs(u.Node(number).DataDir(), u.Instance, r.PatternAfter)
				if err != nil {
					t.Fatal(err)
				}
				all = append(all, files...)
			}
		}
		return all
	}
	if len(oldFiles()) == 0 {
		t.Fatal("the search finds no blob before the rotation")
	}
	u.rotate(1)
	u.waitForRetirement(t)
	u.WaitFor("the last old blob to go", func() (bool, string) { // a delayed call causes a second clean-up
		files := oldFiles()
		return len(files) == 0, fmt.Sprint(files)
	})
}

// rotateAfterBreakIn checks that the records and PINs of the old release get through a new record
// key.
func (u *upgrade) rotateAfterBreakIn(t *testing.T) {
	u.CommandProgram = u.new
	u.StartRotation("--after-break-in", "--policy", "online")
	u.waitForRetirement(t)
	u.keys.MustUnwrapAll()
	for _, use := range u.uses {
		use(t)
	}
	u.MustHaveEqualDigests()
}
