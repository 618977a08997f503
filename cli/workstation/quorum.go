package workstation

import (
	"fmt"
	"os"
	"reflect"

	"tumbler/cryptounit/order"
)

const quorumFile = "quorum.json"

// Quorum says whose signatures change what the workstation knows about a cluster.
type Quorum struct {
	Administrators      []byte `json:"administrators,omitempty"`       // DER; empty: not known yet
	AdministratorsOrder uint64 `json:"administrators_order,omitempty"` // number of the order that has set them, or 0
	// NextOrder is the lowest number of an order that is news to the workstation. An older order
	// could bring a removed crypto unit back. It never comes from a node. 0: not known yet.
	NextOrder uint64 `json:"next_order,omitempty"`
	Signed    string `json:"signed,omitempty"` // digest of the last enroll that the workstation has proposed or signed
	Asked     uint64 `json:"asked,omitempty"`  // the next number that a node showed when the workstation last asked for orders
}

type quorums struct {
	Clusters map[string]Quorum `json:"clusters"` // by instance/incarnation
}

func (i Incarnation) key() string { return fmt.Sprintf("%v/%d", i.Instance, i.Number) }

// Quorum returns what SaveQuorum has stored, or a zero value.
func (f *Dir) Quorum(cluster Incarnation) (Quorum, error) {
	var all quorums
	err := f.read(quorumFile, &all)
	return all.Clusters[cluster.key()], err
}

// SaveQuorum stores q, unless the workstation knows a later order already.
func (f *Dir) SaveQuorum(cluster Incarnation, q Quorum) error {
	var all quorums
	err := f.read(quorumFile, &all)
	old := all.Clusters[cluster.key()]
	if err != nil || q.NextOrder < old.NextOrder || reflect.DeepEqual(q, old) {
		return err
	}
	if all.Clusters == nil {
		all.Clusters = map[string]Quorum{}
	}
	all.Clusters[cluster.key()] = q
	return f.write(quorumFile, all)
}

// LearnFromStart notes that a cluster is new, so that all its orders are news.
func (f *Dir) LearnFromStart(cluster Incarnation) error {
	q, err := f.Quorum(cluster)
	if err != nil || len(q.Administrators) > 0 {
		return err
	}
	return f.SaveQuorum(cluster, Quorum{NextOrder: 1})
}

// LastChangeOfAdministrators returns the highest number that ReplaceAdministrators has got, or 0.
func (f *Dir) LastChangeOfAdministrators(instance order.ID) (last uint64) {
	entries, _ := os.ReadDir(f.dir) // then the stored list cannot be read either
	for _, entry := range entries {
		var n uint64
		if _, err := fmt.Sscanf(entry.Name(), f.previousAdministratorsPrefix(instance)+"%d.der", &n); err == nil {
			last = max(last, n)
		}
	}
	return last
}

// Identities returns the crypto units that the workstation knows of this very incarnation.
func (f *Dir) Identities(cluster Incarnation) (map[uint32]order.Identity, error) {
	all, err := f.loadIdentities()
	units := map[uint32]order.Identity{}
	for number, text := range all.Instances[cluster.Instance.String()][cluster.Number] {
		var identity order.Identity
		_ = identity.UnmarshalText([]byte(text)) // a damaged line then matches no crypto unit
		units[number] = identity
	}
	return units, err
}

// SetIdentities replaces all crypto units that the workstation knows of a cluster.
func (f *Dir) SetIdentities(cluster Incarnation, units map[uint32]order.Identity) error {
	return f.changeIdentities(cluster, func(remembered map[uint32]string) {
		clear(remembered)
		for number, identity := range units {
			remembered[number] = identity.String()
		}
	})
}
