package setup

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"

	"tumbler/cli/command"
	"tumbler/durable"
	"tumbler/internal/textfile"
	"tumbler/node"
)

// sealingChoice says how a new node is sealed. The zero value is a key file.
type sealingChoice struct {
	tpm   string // path of the TPM
	spare []byte // the public half of a spare key
}

// section returns the keys below "sealing" in the configuration.
func (s sealingChoice) section() string {
	text := "  # Somebody who has this file and data_dir can read every key. If you can, move it to another disk.\n  key_file: " + sealingKeyFile
	if s.tpm != "" {
		text = fmt.Sprintf("  # See docs/operate/sealing.md.\n  type: tpm\n  tpm_device: %q", s.tpm)
	}
	if s.spare != nil {
		text += "\n  spare_public_key: " + spareFile
	}
	return text
}

func hasSealingFlag(i *command.Invocation) bool {
	return i.Has("sealing") || i.Has("tpm-device") || i.Has("spare-public-key")
}

// isSealedAsAsked reports whether the machine's configuration has what the flags ask for. So a
// script can repeat its command.
func (m machine) isSealedAsAsked(i *command.Invocation) bool {
	config, err := node.LoadConfig(m.file(configFile))
	s := config.Sealing
	if err != nil || i.Has("sealing") && i.String("sealing", "") != s.Type {
		return false
	}
	if device, _ := filepath.Abs(i.String("tpm-device", "")); i.Has("tpm-device") && device != s.TPMDevice {
		return false
	}
	if !i.Has("spare-public-key") {
		return true
	}
	asked, _ := textfile.Read(i.String("spare-public-key", ""))
	has, err := textfile.Read(s.SparePublicKey)
	return err == nil && bytes.Equal(asked, has)
}

// chooseSealing reads the flags. If mayAsk is set, it offers the machine's TPM to a person at a
// terminal. It tries the choice, and writes nothing.
func chooseSealing(i *command.Invocation, mayAsk bool) (choice sealingChoice, err error) {
	device, err := filepath.Abs(cmp.Or(i.String("tpm-device", ""), node.DefaultTPMDevice))
	if err != nil {
		return choice, err
	}
	s := node.Sealing{Type: i.String("sealing", ""), SparePublicKey: i.String("spare-public-key", "")}
	if s.Type == "" && mayAsk && i.IsInteractive() && exists(device) {
		if err := offerTPM(i, device, &s); err != nil {
			return choice, err
		}
	}
	switch {
	case s.Type == node.SealingTPM:
		if _, err := tpmDropIn(device); err != nil && exists(systemdDir) {
			return choice, err
		}
		s.TPMDevice = device
	case s.Type == "" && i.Has("tpm-device"):
		return choice, i.UsageErrorf("--tpm-device needs --sealing tpm")
	case s.Type != "" && s.Type != node.SealingKeyFile:
		return choice, i.UsageErrorf("--sealing is keyfile or tpm. For other ways, see docs/operate/sealing.md")
	default:
		s.Type = "" // the key file does not exist yet
	}
	if err := (node.Config{Sealing: s}).CheckSealing(); err != nil {
		return choice, fmt.Errorf("nothing was changed: %w", err)
	}
	if choice.tpm = s.TPMDevice; s.SparePublicKey != "" {
		choice.spare, err = textfile.Read(s.SparePublicKey)
	}
	return choice, err
}

func offerTPM(i *command.Invocation, device string, s *node.Sealing) error {
	answer, err := i.Ask("sealing", "", "This machine has a TPM: "+device+". If it seals the node, a copy of the disk\n"+
		"opens on no other machine. Use it instead of a key file?\nAnswer [y/N]:")
	if answer = strings.ToLower(answer); err != nil || answer != "y" && answer != "yes" {
		s.Type = node.SealingKeyFile
		return err
	}
	s.Type = node.SealingTPM
	s.SparePublicKey, err = i.Ask("spare-public-key", "", "If the TPM fails, only a spare key opens this node and its backups. Make one on\n"+
		"a workstation with `tumbler node spare-key spare`, and copy spare.pub here.\nPath of that file, or nothing to go without:")
	return err
}

const (
	systemdDir = "/run/systemd/system" // exists if systemd runs
	dropInFile = "/etc/systemd/system/tumbler.service.d/tpm.conf"
	dropInMark = `# Written by "tumbler setup".` // packaging/postrm looks for it too
)

// tpmDropIn returns the settings with which the service can use a TPM, or "" if device is no
// device. They are not in the unit itself: other nodes need no TPM, and the group of the device
// differs between machines.
func tpmDropIn(device string) (string, error) {
	info, err := os.Stat(device)
	if err != nil || info.Mode()&fs.ModeCharDevice == 0 {
		return "", nil // the node reports a TPM that is missing
	}
	return dropInFor(device, info.Mode(), info.Sys().(*syscall.Stat_t).Gid)
}

func dropInFor(device string, mode fs.FileMode, group uint32) (string, error) {
	if group == 0 || mode&0o060 != 0o060 {
		return "", fmt.Errorf("only root can use %s, and the node does not run as root: install the package tpm-udev, "+
			"which gives the device to the group tss, and run the command again", device)
	}
	return dropInMark + fmt.Sprintf(` The node can use its TPM, and still no other device.
[Service]
BindPaths=-%[1]s
DeviceAllow=%[1]s rw
SupplementaryGroups=%[2]d
`, device, group), nil
}

// updateDropIn writes the file at path if the node has a TPM. Otherwise it removes the file, unless
// somebody else has written it.
func updateDropIn(path string, s node.Sealing) (isChanged bool, _ error) {
	if s.Type != node.SealingTPM && s.TPMDevice == "" {
		if old, _ := textfile.Read(path); !bytes.HasPrefix(old, []byte(dropInMark)) {
			return false, nil
		}
		return true, os.Remove(path)
	}
	text, err := tpmDropIn(cmp.Or(s.TPMDevice, node.DefaultTPMDevice))
	if err != nil || text == "" {
		return false, err
	}
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return false, err
	}
	return true, durable.ReplacePublic(path, []byte(text))
}

// allowTPM lets the service use the TPM of the configuration, or none, from its next start on.
func allowTPM(ctx context.Context, s node.Sealing) error {
	if isChanged, err := updateDropIn(dropInFile, s); err != nil || !isChanged || !exists(systemdDir) {
		return err
	}
	if out, err := exec.CommandContext(ctx, "systemctl", "daemon-reload").CombinedOutput(); err != nil {
		return fmt.Errorf("systemctl daemon-reload: %w: %s", err, out)
	}
	return nil
}
