package setup_test

import (
	"fmt"
	"io"
	"testing"

	"github.com/creack/pty"
	"github.com/stretchr/testify/require"

	"tumbler/tests/fixtures/level"
	"tumbler/tests/fixtures/swtpm"
	"tumbler/tests/harness"
)

func TestSetupOffersTheTPM(t *testing.T) {
	level.CI(t)
	harness.WithoutRaceDetector(t)
	s, device := newSite(t), " --tpm-device "+swtpm.New(t).Socket
	s.run(fmt.Sprintf("tumbler setup invite %s --recovery %s; tumbler node spare-key spare", s.host(1), s.host(2)))
	s.fail("tumbler node spare-key spare", "choose another name")
	setup := func(machine string) string { return "cp tumbler-cluster/node-1.invite one; setup " + machine + " one" }
	answer := func(machine, answers string) string {
		command := s.shell(setup(machine) + device)
		terminal, err := pty.Start(command)
		require.NoError(t, err)
		defer terminal.Close()
		fmt.Fprint(terminal, answers)
		out, _ := io.ReadAll(terminal) // it ends with an error when the command has ended
		require.NoError(t, command.Wait(), "%s", out)
		return string(out)
	}

	s.fail(setup("a")+device, "needs --sealing tpm")
	s.fail(setup("a")+" --sealing tpm --tpm-device missing", "cannot reach the TPM")
	s.fail(setup("a")+" --spare-public-key spare.key", "secret half")
	s.run("test ! -e a")
	require.Contains(t, answer("a", "y\nspare.pub\n"), "This machine has a TPM")
	s.run("test ! -e a/etc/sealing.key; cmp spare.pub a/etc/spare.pub")
	s.run(setup("a") + device + " --sealing tpm --spare-public-key spare.pub")
	s.start("a")
	s.waitForMember("a")
	s.run("tumbler cluster status --verbose || true", "tpm, and the spare key")

	answer("b", "\n")
	s.run("test -e b/etc/sealing.key")
	s.fail(setup("b")+device+" --sealing tpm", "set up with another sealing")
	s.run(setup("c")+device+" --sealing tpm", "no spare key")
}
