// Package installation finds out how a node was installed, and writes the commands that fit.
//
// Nodes tell each other an Installation, and never a command. So a compromised node cannot choose
// what the other nodes advise an operator to paste.
package installation

import (
	"cmp"
	"fmt"
	"os"
	"os/user"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"

	"tumbler/label"
)

// Values of Installation.Kind. Any other one means that somebody starts the node by hand.
const (
	dev         = "dev"
	service     = "systemd"
	userService = "systemd-user"
	podman      = "podman"
	docker      = "docker"
	kubernetes  = "kubernetes"
)

// DevFile is the file that the directory of a development cluster has.
const DevFile = "tumbler-dev.json"

// imageUser is the user of the container image.
const imageUser = 65532

// Installation says how a node is started.
type Installation struct {
	Kind string `json:"kind,omitempty"`
	// Name is the directory of the development cluster, the systemd unit, the pod, or else the
	// configuration file.
	Name string `json:"name,omitempty"`
	User string `json:"user,omitempty"` // who starts the node by hand
}

// Detect returns the installation of this process. config is the absolute path of its configuration
// file, or "".
func Detect(config string) Installation {
	cgroup, _ := os.ReadFile("/proc/self/cgroup") // without it there is no systemd
	return process{os.Getpid(), os.Geteuid(), string(cgroup), os.Getenv, exists}.detect(config)
}

// process is what Detect looks at.
type process struct {
	pid, uid int
	cgroup   string
	env      func(name string) string
	exists   func(path string) bool
}

var unitOfCgroup = regexp.MustCompile(`(?m)/([^/\n]+)\.service$`)

func (p process) detect(config string) Installation {
	dir, unit := filepath.Dir(filepath.Dir(config)), unitOfCgroup.FindStringSubmatch(p.cgroup)
	// A shell may be in a container or in a service too. Starting that would not start the node.
	isContainer := p.pid == 1 || p.uid == imageUser
	isService := unit != nil && (p.env("NOTIFY_SOCKET") != "" || p.env("SYSTEMD_EXEC_PID") == strconv.Itoa(p.pid))
	switch {
	case config != "" && p.exists(filepath.Join(dir, DevFile)):
		return Installation{Kind: dev, Name: dir}
	case isService && strings.Contains(p.cgroup, "/user@"):
		return Installation{Kind: userService, Name: unit[1]}
	case isService:
		return Installation{Kind: service, Name: unit[1]}
	case isContainer && p.env("KUBERNETES_SERVICE_HOST") != "":
		return Installation{Kind: kubernetes, Name: p.env("HOSTNAME")}
	case isContainer && p.exists("/run/.containerenv"):
		return Installation{Kind: podman}
	case isContainer && p.exists("/.dockerenv"):
		return Installation{Kind: docker}
	}
	return Installation{Name: config, User: userName(p.uid)}
}

// IsContainer reports whether the node is the program of a container.
func (i Installation) IsContainer() bool {
	return i.Kind == podman || i.Kind == docker || i.Kind == kubernetes
}

// OfOthers returns the likely installation of a member that has not reported its own.
func (i Installation) OfOthers() Installation {
	if i.Kind != dev && i.Kind != service && i.Kind != userService {
		i.Name = ""
	}
	return i
}

// Trust returns what a member has reported about itself, if that is like this installation.
// Otherwise it returns OfOthers: people run the command as root, so no member may choose it.
func (i Installation) Trust(its Installation) Installation {
	if its.IsContainer() { // these commands are harmless whatever the name is
		return its
	}
	isUnit := i.Kind == service || i.Kind == userService
	if its == (Installation{}) || its.Kind != i.Kind || its.User != i.User || isUnit && !strings.HasPrefix(its.Name, "tumbler") {
		return i.OfOthers()
	}
	return its
}

// StartCommand returns the command that starts the node with this number, on its machine.
func (i Installation) StartCommand(number uint32) string {
	name := word(i.Name)
	switch i.Kind {
	case dev:
		return fmt.Sprintf("tumbler dev start %d --dir %s", number, cmp.Or(name, "DIRECTORY"))
	case service:
		return "sudo systemctl start " + cmp.Or(name, "tumbler")
	case userService:
		return "systemctl --user start " + cmp.Or(name, "tumbler")
	case podman, docker: // a container does not know its name, so this is the one of the manual
		return i.Kind + " start tumbler"
	case kubernetes: // it starts the node by itself, and this shows why that fails
		return "kubectl describe pod " + cmp.Or(name, "POD")
	}
	run := "tumbler node run --config " + cmp.Or(name, "FILE")
	if as := word(i.User); as != "" {
		return "sudo -u " + as + " " + run
	}
	return run
}

var harmless = regexp.MustCompile(`^[\pL\pN/_][\pL\pN/_ .,:@+=#'()-]{0,255}$`)

// word returns text as one word for a shell, or "" if it looks like a flag or has odd characters.
func word(text string) string {
	if !harmless.MatchString(text) {
		return ""
	}
	return label.ShellQuote(text)
}

// HasService reports whether systemd runs on this machine, and has the unit of the package.
func HasService() bool {
	return exists("/run/systemd/system") && (exists("/lib/systemd/system/tumbler.service") ||
		exists("/usr/lib/systemd/system/tumbler.service") || exists("/etc/systemd/system/tumbler.service"))
}

// WrongUser says what to do if this process would write files of the user uid into dir, which
// belongs to another user.
func WrongUser(dir string, owner, uid int) string {
	name := func(id int) string { return cmp.Or(userName(id), strconv.Itoa(id)) }
	text := fmt.Sprintf("the data in %s belongs to the user %s, not to %s, and nothing was written. ", dir, name(owner), name(uid))
	var args []string
	for _, arg := range os.Args {
		args = append(args, label.ShellQuote(arg))
	}
	asOwner := fmt.Sprintf("`sudo -u %s %s`", label.ShellQuote(name(owner)), strings.Join(args, " "))
	switch {
	case owner == 0 || uid != os.Geteuid():
		return text + fmt.Sprintf("If the node is to run as %s, stop it, and run `sudo chown -R %d %s`", name(uid), uid, label.ShellQuote(dir))
	case Detect("").IsContainer() || userName(owner) == "":
		return text + fmt.Sprintf("Run the command as that user: for a container, give `--user %d`", owner)
	case name(owner) == "tumbler" && HasService():
		return text + "Start the service with `sudo systemctl start tumbler`, or run " + asOwner
	}
	return text + "Run " + asOwner
}

// userName returns "" for a user without a name.
func userName(uid int) string {
	if u, err := user.LookupId(strconv.Itoa(uid)); err == nil {
		return u.Username
	}
	return ""
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}
