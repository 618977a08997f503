// Package app has `tumbler tke app`, the Trusted Key Entry application: a web page on the
// workstation of an administrator, with the buttons Load, Commit and Rotate.
//
// The page does nothing that the commands of `tumbler tke` cannot do: each button runs one of them
// in this process (step.go). situation.go reads what the cluster, the crypto units and the
// workstation have. turn.go decides from that what comes next: a turn is one step, with the people
// who sign it and the key part that it loads. headline.go and view.go describe it, and page.go
// answers the browser.
//
// Passwords and PINs go from the browser to this process, and from there only to the one command
// that needs them. guard.go keeps other web sites and other users of the workstation away.
package app

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
)

const (
	flagPort = "port"
	flagOpen = "open"
)

// Command returns `tke app`.
func Command(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:  "app",
		Usage: "Load, commit and rotate a master key from key parts in the browser",
		Description: "It shows whose part is next, and asks for the passwords and PINs of your signature keys and key parts, in files or on smart cards. They stay in\n" +
			"this process. The page is only for you, on this workstation: open the address that the command prints. Each custodian can also use it on a\n" +
			"workstation of their own. To end it, press Ctrl-C: the cluster continues with a rotation.\n\n" +
			"Examples:\n   tumbler tke app\n   tumbler tke app --open",
		Flags: slices.Concat([]urfave.Flag{
			command.StringFlag(flagPort, "`PORT` of the page. Default: a free one"),
			command.BoolFlag(flagOpen, "open the page in the browser"),
		}, command.OutputFlags(), command.ConnectionFlags(), command.WorkstationFlags()),
		Action: ceremony.Action(s, run),
	}
}

// app is the running application. All its pages show the same, since the people at a workstation do
// one ceremony at a time.
type app struct {
	*ceremony.Ceremony
	host    string // host of the page's address
	key     string // secret in the address, and then in the cookie
	pages   http.Handler
	workDir string        // for files with orders that several workstations sign
	ending  chan struct{} // closed when the application ends

	stepping sync.Mutex // locked while a step runs

	mu        sync.Mutex // guards the fields below, and Ceremony.Cluster
	situation situation
	readAt    time.Time
	session   session
}

func run(ctx context.Context, c *ceremony.Ceremony) error {
	port, _, err := c.Uint(flagPort, 1, 65535)
	if err != nil {
		return err
	}
	if err := errors.Join(c.OpenDir(), c.RequireKeyFiles(), c.Connect()); err != nil {
		return err
	}
	workDir, err := os.MkdirTemp("", "tumbler-tke-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(workDir) }()
	listeners, err := listen(int(port))
	if err != nil {
		return err
	}
	a := newApp(c, listeners[0].Addr(), workDir)
	address := a.address()
	c.RunsUntilStopped()
	server := &http.Server{Handler: a, ReadHeaderTimeout: 10 * time.Second, MaxHeaderBytes: 64 << 10, ErrorLog: log.New(c.Streams.Err, "", 0)}
	failed := make(chan error, len(listeners))
	for _, l := range listeners {
		go func() { failed <- server.Serve(l) }()
	}
	if err := c.PrintResult(map[string]string{"address": address}, func(w io.Writer) {
		command.PrintLine(w, "Open this address in the browser of this workstation. Do not show it to anybody.\n%s\nTo end the application, press Ctrl-C.", address)
	}); err != nil {
		return err
	}
	if c.Bool(flagOpen) {
		remove, err := openBrowser(c.Dir.Path(), address)
		defer remove()
		if err != nil {
			command.PrintWarning(c.HumanOutput(), "the browser was not opened: %v", err)
		}
	}
	select {
	case err := <-failed:
		return err
	case <-ctx.Done():
	}
	close(a.ending)
	if !a.stepping.TryLock() {
		command.PrintLine(c.HumanOutput(), "Waiting until the last step is done. To end at once, press Ctrl-C again: you can repeat the step later.")
	}
	return server.Shutdown(context.WithoutCancel(ctx)) // waits for the step
}

// listen listens on the loopback addresses of IPv4 and IPv6, with the same port. Browsers try both
// for a name below localhost. If one of them were free, another user of this machine could listen
// there and show a page of their own.
func listen(port int) ([]net.Listener, error) {
	for try := 0; ; try++ {
		v4, err := net.Listen("tcp4", net.JoinHostPort("127.0.0.1", strconv.Itoa(port)))
		if err != nil {
			return nil, err
		}
		_, chosen, _ := net.SplitHostPort(v4.Addr().String())
		v6, err := net.Listen("tcp6", net.JoinHostPort("::1", chosen))
		switch {
		case err == nil:
			return []net.Listener{v4, v6}, nil
		case errors.Is(err, syscall.EADDRNOTAVAIL) || errors.Is(err, syscall.EAFNOSUPPORT): // the machine has no IPv6
			return []net.Listener{v4}, nil
		case port != 0 || try == 10:
			return nil, errors.Join(err, v4.Close())
		}
		_ = v4.Close() // another program has this port on IPv6: try the next one
	}
}

// openBrowser opens an address in the browser. Other users of the machine can see the arguments of
// a program, so the address goes into a file that only its owner can read. remove deletes the file.
func openBrowser(dir, address string) (remove func(), err error) {
	path := filepath.Join(dir, fmt.Sprintf("app-%d.html", os.Getpid()))
	remove = func() { _ = os.Remove(path) }
	file, err := command.CreateSecretFile(path)
	if err != nil {
		return func() {}, err
	}
	if err := file.WriteSecret(forward(address)); err != nil {
		return remove, err
	}
	browser := exec.Command("xdg-open", path)
	if err := browser.Start(); err != nil {
		return remove, err
	}
	go func() { _ = browser.Wait() }() // the browser may stay open longer than this process
	return remove, nil
}
