package installation

import "testing"

func TestTheCommandFitsTheInstallation(t *testing.T) {
	const system, session = "0::/system.slice/kms.service\n", "0::/user.slice/user@7.service/app.slice/kms.service\n"
	const byHand = "sudo -u root tumbler node run --config '/my dir/node-2/node.yaml'"
	for _, c := range []struct {
		pid                     int
		cgroup, env, file, want string
	}{
		{9, system, "NOTIFY_SOCKET", "", "sudo systemctl start kms"},
		{9, system, "SYSTEMD_EXEC_PID", "/.dockerenv", "sudo systemctl start kms"},
		{9, session, "NOTIFY_SOCKET", "", "systemctl --user start kms"},
		{1, "", "", "/run/.containerenv", "podman start tumbler"},
		{1, "", "", "/.dockerenv", "docker start tumbler"},
		{1, "", "KUBERNETES_SERVICE_HOST", "", "kubectl describe pod POD"},
		{9, system, "NOTIFY_SOCKET", "/my dir/" + DevFile, "tumbler dev start 2 --dir '/my dir'"},
		{8, system, "SYSTEMD_EXEC_PID", "/.dockerenv", byHand}, // from a shell in a service
		{9, "", "", "", byHand},
	} {
		p := process{c.pid, 0, c.cgroup,
			func(name string) string { return map[string]string{c.env: "9"}[name] },
			func(path string) bool { return path == c.file }}
		if got := p.detect("/my dir/node-2/node.yaml").StartCommand(2); got != c.want {
			t.Errorf("%+v: got %s", c, got)
		}
	}
}

func TestOddNamesStayOutOfCommands(t *testing.T) {
	for _, kind := range []string{"", "of a later release", dev, service, userService, podman, docker, kubernetes} {
		for _, odd := range []string{"a`b", "a\nb", "--flag", "a;b", "$a"} {
			if got := (Installation{kind, odd, odd}).StartCommand(1); got != (Installation{Kind: kind}).StartCommand(1) {
				t.Errorf("%q is in %s", odd, got)
			}
		}
	}
}

func TestNoMemberChoosesTheCommand(t *testing.T) {
	for _, its := range []Installation{{Kind: service, Name: "poweroff.target"}, {Name: "/tmp/own.yaml", User: "root"}} {
		if got := (Installation{Kind: service, Name: "tumbler"}).Trust(its).StartCommand(2); got != "sudo systemctl start tumbler" {
			t.Errorf("%+v leads to %q", its, got)
		}
	}
}
