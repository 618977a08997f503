package admin

import (
	"fmt"
	"sync"
	"time"

	"tumbler/api/client"
	"tumbler/fsm"
)

// ageCache has the result of fsm.View.MasterKeySince, which may read all rotations.
type ageCache struct {
	mu      sync.Mutex
	pattern fsm.Pattern
	since   fsm.Time
	isExact bool
}

// MasterKeyAge returns the age of the master key in a view. It returns nil if there is no master
// key, or if the store cannot be read.
func (s *Server) MasterKeyAge(v *fsm.View) *client.MasterKeyAge {
	c := &s.age
	c.mu.Lock()
	defer c.mu.Unlock()
	if pattern := v.Cluster().Pattern; pattern != c.pattern {
		since, isExact, err := v.MasterKeySince()
		if err != nil {
			s.log.Error("cannot read the age of the master key", "error", err)
			return nil
		}
		c.pattern, c.since, c.isExact = pattern, since, isExact
	}
	if c.since == 0 {
		return nil
	}
	now := s.now()
	if now.IsZero() { // the node does not know the cluster's time yet
		now = time.Now()
	}
	return &client.MasterKeyAge{Since: c.since.Time(), OrLonger: !c.isExact,
		Seconds:    int64(elapsedSeconds(c.since, 0, now)),
		MaxSeconds: int64(s.backend.MaxMasterKeyAge.Seconds())}
}

// rotationWarnings warns of a master key that is too old, and of an order that is stalled for an
// unknown reason. Disks, nodes and blocked rotations have their own warnings.
func rotationWarnings(age *client.MasterKeyAge, r client.RotationStatus) (list []string) {
	if age.TooOld() {
		list = append(list, fmt.Sprintf("the master key is %v old, which is more than "+
			"keys.max_master_key_age allows: rotate it (`tumbler tke auto-mk-rotate`)", age))
	}
	if r.Stall != nil && r.Stall.Cause == client.StallNoProgress {
		list = append(list, "the rotation"+stallText(r.Stall))
	}
	return list
}
