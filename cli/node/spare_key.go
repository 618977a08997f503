package node

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"

	urfave "github.com/urfave/cli/v2"

	"tumbler/cli/command"
	"tumbler/durable"
	"tumbler/node"
)

func spareKeyCommand(s command.Streams) *urfave.Command {
	return &urfave.Command{
		Name:      "spare-key",
		Usage:     "Make a spare key: a second way to unseal nodes and their backups",
		ArgsUsage: "NAME",
		Description: "Run it on a workstation. It writes NAME.key and NAME.pub, and replaces no file.\n\n" +
			"Nodes get only NAME.pub, which opens nothing: give it to `tumbler setup`, or as sealing.spare_public_key. " +
			"Keep NAME.key in a safe. If a TPM or token is lost, it opens the node's disk and its backups: see docs/operate/sealing.md.\n\n" +
			"Example:\n   tumbler node spare-key spare",
		Flags:  command.OutputFlags(),
		Action: command.Action(s, makeSpareKey),
	}
}

func makeSpareKey(_ context.Context, i *command.Invocation) error {
	secretFile, publicFile := i.Args[0]+".key", i.Args[0]+".pub"
	id, secret, public, err := node.NewSpareKey()
	if err != nil {
		return err
	}
	// The secret comes first, so that no crash leaves a public half without it.
	if err = durable.Create(secretFile, []byte(secret)); err == nil {
		if err = durable.Create(publicFile, []byte(public)); err != nil {
			err = errors.Join(err, os.Remove(secretFile))
		}
	}
	if errors.Is(err, fs.ErrExist) {
		return fmt.Errorf("%s or %s exists, and backups may need it: choose another name", secretFile, publicFile)
	} else if err != nil {
		return err
	}
	return i.PrintOK(map[string]string{"id": id, "secret_file": secretFile, "public_file": publicFile},
		"The spare key has the id "+id+".",
		"Copy "+publicFile+" to the nodes.",
		"Keep "+secretFile+" in a safe place, apart from the nodes and the backups.")
}
