package overload

import (
	"errors"
	"slices"
	"sync"
	"syscall"
	"time"
)

// OutOfDescriptors reports whether err says that the process (EMFILE) or the machine (ENFILE)
// cannot open another file.
func OutOfDescriptors(err error) bool {
	return errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)
}

// The limits of connections leave enough file descriptors for the store and the log. But other
// programs may use up the descriptors of the machine, or somebody may lower the limit of the
// process. In that case OpenFile closes connections.
const (
	maxOpenTries    = 200                   // how often OpenFile tries to open the file
	openPause       = 10 * time.Millisecond // time between two tries
	evictionsPerTry = 8                     // how many connections OpenFile closes after each failed try
)

// registered has the ports of this process, which share its file descriptors.
var registered struct {
	sync.Mutex
	all []*Connections
}

// Register adds the port to RegisteredPorts until Unregister is called. OpenFile may then close
// connections of the port.
func (c *Connections) Register() {
	registered.Lock()
	defer registered.Unlock()
	registered.all = append(registered.all, c)
}

// Unregister removes the port from RegisteredPorts.
func (c *Connections) Unregister() {
	registered.Lock()
	defer registered.Unlock()
	registered.all = slices.DeleteFunc(registered.all, func(other *Connections) bool { return other == c })
}

// RegisteredPorts returns the sets of connections of all registered ports.
func RegisteredPorts() []*Connections {
	registered.Lock()
	defer registered.Unlock()
	return slices.Clone(registered.all)
}

// OpenFile calls open, which opens a file that the node needs. If no file descriptor is free,
// OpenFile closes connections and calls open again, for about 2 seconds.
func OpenFile[File any](open func() (File, error)) (File, error) {
	for try := 1; ; try++ {
		file, err := open()
		if !OutOfDescriptors(err) || try == maxOpenTries {
			return file, err
		}
		for range evictionsPerTry {
			evictConnection()
		}
		time.Sleep(openPause)
	}
}

// evictConnection closes the least useful connection of the port with the most connections.
func evictConnection() {
	var fullest *Connections
	most := 0
	for _, port := range RegisteredPorts() {
		if open := port.Count(); open > most {
			fullest, most = port, open
		}
	}
	if fullest != nil {
		fullest.evictOne()
	}
}

// MaxDescriptors returns how many files and connections the process may have open, but at most
// ampleDescriptors.
func MaxDescriptors() int {
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit); err != nil || limit.Cur > ampleDescriptors {
		return ampleDescriptors
	}
	return int(limit.Cur)
}

// ampleDescriptors is a number of file descriptors that is enough for every limit of this package.
const ampleDescriptors = 1 << 14

// WithinDescriptors returns the limits. If the process may open only few files, it returns
// smaller ones: all connections together then use at most the given percentage of the file
// descriptors, and leave the rest for the store, the log and other ports.
func (l Limits) WithinDescriptors(percent int) Limits {
	sum, most := l.Accepted+l.Handshaking+l.Anonymous+l.Authenticated, MaxDescriptors()*percent/100
	if sum > most {
		for _, n := range []*int{&l.Accepted, &l.Handshaking, &l.Anonymous, &l.Authenticated, &l.PerCaller} {
			*n = min(*n, max(1, *n*most/sum)) // a limit of 0 stays 0, and no other limit becomes 0
		}
	}
	return l
}
