package sealing

import (
	"encoding/binary"
	"fmt"
	"io"
	"io/fs"
	"net"
	"os"
	"slices"
	"syscall"
	"time"

	"github.com/google/go-tpm/tpm2"
	"github.com/google/go-tpm/tpm2/transport"

	"tumbler/internal/retry"
)

const (
	tpmSocketTimeout = 20 * time.Second // for one call. The kernel limits the commands for a device
	// The pause before a command is repeated doubles from the first to the last one.
	tpmFirstPause, tpmLastPause = 20 * time.Millisecond, 1280 * time.Millisecond
	tpmMaxTries                 = 8
)

func (t TPM) connect() (_ transport.TPMCloser, isSocket bool, _ error) {
	switch info, err := os.Stat(string(t)); {
	case err != nil:
		return nil, false, err
	case info.Mode()&fs.ModeCharDevice != 0:
		// os.OpenFile would set O_NONBLOCK. Then a read returns nothing until the TPM has answered.
		fd, err := syscall.Open(string(t), syscall.O_RDWR|syscall.O_CLOEXEC|syscall.O_NOCTTY, 0)
		if err != nil {
			return nil, false, &fs.PathError{Op: "open", Path: string(t), Err: err}
		}
		// The struct hides the type: go-tpm polls an *os.File, and fails if a signal arrives then.
		device := struct{ io.ReadWriteCloser }{os.NewFile(uintptr(fd), string(t))}
		return repeater{transport.FromReadWriteCloser(device)}, false, nil
	case info.Mode()&fs.ModeSocket == 0:
		return nil, false, fmt.Errorf("%s is neither a character device nor a socket", t)
	}
	conn, err := net.DialTimeout("unix", string(t), tpmSocketTimeout)
	if err != nil {
		return nil, true, err
	}
	_ = conn.SetDeadline(time.Now().Add(tpmSocketTimeout)) // it fails only for a closed connection
	return repeater{transport.FromReadWriteCloser(conn)}, true, nil
}

// busyCodes are the warnings after which the same command can succeed. go-tpm handles TPM_RC_RETRY.
var busyCodes = []tpm2.TPMRC{tpm2.TPMRCYielded, tpm2.TPMRCCanceled, tpm2.TPMRCTesting, tpm2.TPMRCNVRate, tpm2.TPMRCNVUnavailable}

// repeater sends a command again while the TPM is busy.
type repeater struct{ transport.TPMCloser }

func (r repeater) Send(command []byte) ([]byte, error) {
	const codeAt, headerSize = 6, 10
	backoff := retry.Backoff{First: tpmFirstPause, Longest: tpmLastPause}
	for tries := 1; ; tries++ {
		answer, err := r.TPMCloser.Send(command)
		if len(answer) < headerSize || tries == tpmMaxTries || !slices.Contains(busyCodes, tpm2.TPMRC(binary.BigEndian.Uint32(answer[codeAt:]))) {
			return answer, err
		}
		time.Sleep(backoff.Pause(tries))
	}
}
