package node

import (
	"cmp"
	"context"
	"errors"
	"os"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/coreos/go-systemd/v22/daemon"
	"github.com/hashicorp/go-hclog"

	"tumbler/cluster"
	"tumbler/cluster/storage"
	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/internal/format/salvage"
	"tumbler/internal/retry"
	"tumbler/node/internal/sealing"
	"tumbler/reconcile"
)

// statusInterval is how often a node checks whether systemd must show another status for it.
const statusInterval = time.Second

// systemdReporter tells systemd how the node is doing.
type systemdReporter struct {
	log hclog.Logger

	mu         sync.Mutex
	isStopping bool
}

// run tells systemd that the node has started, and keeps its line in `systemctl status`
// up to date (sd_notify(3)). Without systemd it returns at once.
//
// A node has started when its ports are open. It must not wait until it is ready: that takes other
// nodes, and an operator may start them one after the other.
func (s *systemdReporter) run(ctx context.Context, notReadyReason func() string) {
	for state, shown := daemon.SdNotifyReady, ""; ; state = "" {
		status := "ready"
		if reason := notReadyReason(); reason != "" {
			status = "not ready: " + reason
		}
		if status != shown && !s.notify(state, status) {
			return
		}
		shown = status
		if !retry.Sleep(ctx, statusInterval) {
			return
		}
	}
}

// reportStop tells systemd that the node stops, and why. reason is nil if the node was
// asked to stop.
func (s *systemdReporter) reportStop(reason error) {
	s.notify(daemon.SdNotifyStopping, "stopped: "+cmp.Or(reason, errors.New("the node was asked to stop")).Error())
}

// maxStatusSize is the size in bytes of the longest status. systemd ignores a message with more
// than 4,096 bytes.
const maxStatusSize = 2000

// notify sends a state, which may be "", and a status for people. It reports whether systemd
// wants further ones. After the state SdNotifyStopping it sends nothing: systemd keeps the last
// status, and that must say why the node has stopped.
func (s *systemdReporter) notify(state, status string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.isStopping {
		return false
	}
	s.isStopping = state == daemon.SdNotifyStopping
	// The status may quote another node, and a second line would be another command for systemd.
	status = strings.NewReplacer("\n", " ", "\r", " ", "\x00", " ").Replace(status[:min(len(status), maxStatusSize)])
	sent, err := daemon.SdNotify(false, "STATUS="+strings.ToValidUTF8(status, "")+"\n"+state)
	if err != nil {
		s.log.Warn("cannot send the node's status to systemd", "error", err)
	}
	return sent || err != nil
}

// NeedsOperator reports whether an error of Run would occur again at each start, until an operator
// does what the error says. A supervisor should not restart such a node. Errors that can end by
// themselves, such as a full disk or a port in use, do not count.
func NeedsOperator(err error) bool {
	return !sealing.IsTemporary(err) && slices.ContainsFunc([]error{
		errRemoved, errWrongInstance, errRestoreIncomplete, errJoinPlan, ErrStateDiverged, reconcile.ErrOldUnitFile, cryptounit.ErrStateFile,
		cluster.ErrLogCopied, cluster.ErrOldLogCopy, storage.ErrEntriesLost, storage.ErrForeignSnapshot, fsm.ErrNewerCluster,
		sealing.ErrPINRejected, salvage.ErrDamaged, errWrongUser, errTakenOver,
	}, func(lasting error) bool { return errors.Is(err, lasting) })
}

// handleSignals keeps signals from stopping the node. Without it, the process would end after a
// write to a closed pipe (SIGPIPE) or when its terminal is closed (SIGHUP), and could stop after a
// write from the background (SIGTTOU). The returned channel gets an element for each SIGHUP. Then
// the node reads its certificates and keys again.
func handleSignals() <-chan os.Signal {
	signal.Ignore(syscall.SIGPIPE, syscall.SIGTTOU)
	hangup := make(chan os.Signal, 1)
	signal.Notify(hangup, syscall.SIGHUP)
	return hangup
}
