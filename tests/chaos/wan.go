//go:build linux

package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

// layout has one letter for each node: the name of its site. Nodes 1 to 3 are operational.
type layout string

const (
	onePlace   layout = "aaaaa"
	twoSites   layout = "aabab"
	threeSites layout = "abcab"

	// mainSite is the preferred site of the leader, and the larger one of two.
	mainSite, secondSite = "a", "b"
)

func (l layout) of(node uint32) string { return string(l[node-1]) }

// wan carries the IP packets between sites, and delays or drops them. It uses a TUN device in the
// namespace of each node, because not every kernel has netem. So TCP sees the distance, with its
// handshake, slow start and retransmissions. The bandwidth has no limit.
//
// Nodes of one site use the bridge. So do clients: each is at the site of the node that it calls.
type wan struct {
	devices [operational + recovery]*os.File
	isCut   [operational + recovery]atomic.Bool
	delay   atomic.Int64 // in each direction, in nanoseconds
	sites   layout
}

// queuedPackets is how many packets of one node can be on their way.
const queuedPackets = 1 << 14

// newWAN returns a wan with all nodes at one place. It works until the process ends.
func newWAN(ctx context.Context) (_ *wan, err error) {
	w := &wan{sites: onePlace}
	for i := range w.devices {
		if w.devices[i], err = inNamespace(uint32(i+1), openTUN); err != nil {
			return nil, fmt.Errorf("creating a device with /dev/net/tun: %w", err)
		}
		if err := runIP(ctx, fmt.Sprintf("-n n%d link set wan txqueuelen %d up", i+1, queuedPackets)); err != nil {
			return nil, err
		}
	}
	for i := range w.devices {
		go w.forward(i)
	}
	return w, nil
}

// openTUN creates the device wan. With segmentation offload, one read returns many segments of the
// usual size, which leaves the processors to the nodes.
func openTUN() (*os.File, error) {
	request, err := unix.NewIfreq("wan")
	if err != nil {
		return nil, err
	}
	request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI | unix.IFF_VNET_HDR)
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	err = errors.Join(unix.IoctlIfreq(fd, unix.TUNSETIFF, request), unix.IoctlSetInt(fd, unix.TUNSETOFFLOAD, unix.TUN_F_CSUM|unix.TUN_F_TSO4))
	if err != nil {
		return nil, errors.Join(err, unix.Close(fd))
	}
	return os.NewFile(uintptr(fd), "wan"), nil
}

// forward delivers the packets of one device.
func (w *wan) forward(from int) {
	const (
		versionAt  = 10             // the IP header follows a struct virtio_net_hdr
		receiverAt = versionAt + 19 // the last byte of an address is the number of its node
	)
	type packet struct {
		due  time.Time
		data []byte
	}
	packets := make(chan packet, queuedPackets)
	defer close(packets)
	go func() {
		for p := range packets {
			time.Sleep(time.Until(p.due))
			if to := int(p.data[receiverAt] - 1); to < len(w.devices) && !w.isCut[from].Load() && !w.isCut[to].Load() {
				_, _ = w.devices[to].Write(p.data) // a network may lose a packet
			}
		}
	}()
	buffer := make([]byte, versionAt+1<<16)
	for {
		n, err := w.devices[from].Read(buffer)
		if err != nil {
			logf("node %d is cut off by an error: %v", from+1, err)
			return
		}
		if n > receiverAt && buffer[versionAt]>>4 == 4 {
			packets <- packet{time.Now().Add(time.Duration(w.delay.Load())), bytes.Clone(buffer[:n])}
		}
	}
}

// spread moves the nodes to sites with a round trip between them. Their connections stay open.
func (w *wan) spread(ctx context.Context, sites layout, roundTrip time.Duration) error {
	w.delay.Store(int64(roundTrip / 2))
	var steps []string
	for i := range uint32(len(sites)) {
		for j := range uint32(len(sites)) {
			switch isFar, wasFar := sites[i] != sites[j], w.sites[i] != w.sites[j]; {
			case isFar && !wasFar:
				steps = append(steps, fmt.Sprintf("-n n%d route add %s dev wan src %s", i+1, address(j+1), address(i+1)))
			case wasFar && !isFar:
				steps = append(steps, fmt.Sprintf("-n n%d route del %s", i+1, address(j+1)))
			}
		}
	}
	w.sites = sites
	return runIP(ctx, steps...)
}

// cut drops the packets between a site and all others, also those that are on their way.
func (w *wan) cut(site string) {
	for i := range w.isCut {
		w.isCut[i].Store(w.sites.of(uint32(i+1)) == site)
	}
}

func (w *wan) mend() { w.cut("") }

// measureRoundTrip returns the shortest time in which one node connects to another.
func measureRoundTrip(ctx context.Context, from, to *node) (time.Duration, error) {
	shortest := time.Hour
	for range 3 {
		began := time.Now()
		conn, err := dialInNamespace(ctx, from.Number, to.Address())
		if err != nil {
			return 0, err
		}
		shortest = min(shortest, time.Since(began))
		conn.Close()
	}
	return shortest, nil
}
