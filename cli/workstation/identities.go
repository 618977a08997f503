package workstation

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"tumbler/cryptounit/order"
)

const identitiesFile = "identities.json"

// Incarnation identifies a cluster: its instance, and a number that is higher after each restore. A
// cluster that is restored for practice gets its own number.
type Incarnation struct {
	Instance order.ID
	Number   uint64 // 1 if it was never restored
}

// identities has the identities of crypto units, by instance, incarnation and number. The cluster
// in use is the lowest incarnation of its instance. Higher incarnations were restored for practice.
type identities struct {
	Instances map[string]map[uint64]map[uint32]string `json:"instances"`
}

// knownUnits returns the known crypto units of a cluster. If the workstation does not know this
// incarnation, and it is higher than the one in use, it returns the crypto units of the incarnation
// in use. Otherwise a compromised node could invent an incarnation, and all its crypto units would
// look new. An incarnation that is lower than the one in use is an error.
func (i identities) knownUnits(cluster Incarnation) (map[uint32]string, error) {
	if cluster.Instance.IsZero() {
		return nil, errors.New("the node does not say which instance the cluster serves: nothing was signed. Use another node (--address)")
	}
	known := i.Instances[cluster.Instance.String()]
	numbers := slices.Sorted(maps.Keys(known))
	if units, ok := known[cluster.Number]; ok || len(numbers) == 0 {
		return units, nil
	}
	if cluster.Number < numbers[0] {
		return nil, &ReplacedClusterError{cluster, numbers[0]}
	}
	return known[numbers[0]], nil
}

// ReplacedClusterError means that another cluster was restored to replace this one.
type ReplacedClusterError struct {
	Cluster Incarnation
	InUse   uint64
}

func (e *ReplacedClusterError) Error() string {
	return fmt.Sprintf("this cluster, incarnation %d of instance %v, was replaced by incarnation %d, which was restored from a backup: nothing was signed. "+
		"Stop the nodes of the original cluster. If the restore was for practice, or was not finished, remove the instance from %s in the workstation directory, "+
		"and run the command again", e.Cluster.Number, e.Cluster.Instance, e.InUse, identitiesFile)
}

// IdentityChangedError means that a crypto unit has another identity than the workstation knows.
type IdentityChangedError struct {
	Number      uint32
	Pinned, Got string // hex
	File        string
	Restored    bool // the cluster says that it is an incarnation which the workstation does not know
}

func (e *IdentityChangedError) Error() string {
	if e.Restored {
		return fmt.Sprintf("crypto unit %d has identity %s, and this workstation knows it as %s: nothing was signed. The cluster says that it was restored from a backup. "+
			"If that is true, get the command `tumbler cluster backup accept` that the restore printed, and run it here. "+
			"Otherwise somebody may have replaced the crypto unit", e.Number, e.Got, e.Pinned)
	}
	return fmt.Sprintf("crypto unit %d has identity %s, and this workstation knows it as %s: nothing was signed. "+
		"If the crypto unit was zeroized or replaced on purpose, ask its operator for the fingerprint, and sign with --fingerprints %[1]d=FINGERPRINT, which corrects %[4]s. "+
		"Otherwise somebody may have replaced the crypto unit", e.Number, e.Got, e.Pinned, e.File)
}

// CheckIdentities returns an error if a crypto unit has another identity than the workstation
// knows. known has the numbers of the crypto units that the workstation knows.
func (f *Dir) CheckIdentities(cluster Incarnation, units map[uint32]order.Identity) (known map[uint32]bool, err error) {
	all, err := f.loadIdentities()
	if err != nil {
		return nil, err
	}
	remembered, err := all.knownUnits(cluster)
	if err != nil {
		return nil, err
	}
	known = map[uint32]bool{}
	for _, number := range slices.Sorted(maps.Keys(units)) {
		pinned, ok := remembered[number]
		if !ok {
			continue
		}
		if !strings.EqualFold(pinned, units[number].String()) { // people may edit the file, and use capitals
			_, met := all.Instances[cluster.Instance.String()][cluster.Number]
			return nil, &IdentityChangedError{number, pinned, units[number].String(), f.dir + "/" + identitiesFile, !met}
		}
		known[number] = true
	}
	return known, nil
}

// PinIdentities checks the identities of crypto units with CheckIdentities, and then stores new
// ones.
func (f *Dir) PinIdentities(cluster Incarnation, units map[uint32]order.Identity) error {
	known, err := f.CheckIdentities(cluster, units)
	if err != nil || len(known) == len(units) {
		return err
	}
	return f.changeIdentities(cluster, func(remembered map[uint32]string) {
		for number, identity := range units {
			remembered[number] = identity.String()
		}
	})
}

// ForgetIdentities removes crypto units that left the instance. New ones may get the same numbers.
func (f *Dir) ForgetIdentities(cluster Incarnation, numbers []uint32) error {
	return f.changeIdentities(cluster, func(remembered map[uint32]string) {
		for _, n := range numbers {
			delete(remembered, n)
		}
	})
}

// IncarnationTakenError means that a restored cluster would get the same number as another cluster.
type IncarnationTakenError struct {
	Restored Incarnation
	Free     uint64 // the lowest free incarnation number
}

func (e *IncarnationTakenError) Error() string {
	return fmt.Sprintf("the order restores incarnation %d of instance %v, and this workstation knows another cluster with that number or a higher one: nothing was signed. "+
		"That is usual after a restore for practice. On the machine that waits for the order, press Ctrl+C, and run `tumbler cluster backup restore` again with --incarnation %d", e.Restored.Number, e.Restored.Instance, e.Free)
}

// CheckRestored returns an error if a restore order uses the number of another cluster, or a lower
// one than the incarnation in use. It accepts an order again after RememberRestored has stored its
// crypto unit.
func (f *Dir) CheckRestored(restore *order.Order) error {
	all, err := f.loadIdentities()
	if err != nil {
		return err
	}
	_, err = all.restoredUnits(restore)
	return err
}

// restoredUnits returns the crypto units to store for the cluster that an order restores.
func (i identities) restoredUnits(restore *order.Order) (map[uint32]string, error) {
	known, made := i.Instances[restore.Instance.String()], restore.Subject.Units[0]
	numbers, number := slices.Sorted(maps.Keys(known)), restore.Subject.Incarnation
	units, taken := known[number]
	if taken && strings.EqualFold(units[made.Number], made.Identity.String()) { // the same cluster, because each restore creates a new identity
		return units, nil
	}
	if taken || len(numbers) > 0 && number < numbers[0] {
		return nil, &IncarnationTakenError{Incarnation{restore.Instance, number}, numbers[len(numbers)-1] + 1}
	}
	units = map[uint32]string{}
	for _, u := range restore.Subject.Units {
		units[u.Number] = u.Identity.String()
	}
	return units, nil
}

// RememberRestored stores the first crypto units of a restored cluster, after CheckRestored. The
// original cluster is rejected from then on, unless the restore is for practice.
func (f *Dir) RememberRestored(restore *order.Order, practice bool) error {
	all, err := f.loadIdentities()
	if err != nil {
		return err
	}
	units, err := all.restoredUnits(restore)
	if err != nil {
		return err
	}
	instance := restore.Instance.String()
	known := all.Instances[instance]
	if !practice {
		known = map[uint64]map[uint32]string{}
	} else if known == nil {
		known = map[uint64]map[uint32]string{restore.Incarnation: {}} // the original cluster, whose fingerprints nobody has compared yet
	}
	known[restore.Subject.Incarnation] = units
	all.Instances[instance] = known
	return errors.Join(f.write(identitiesFile, all), f.LearnFromStart(Incarnation{restore.Instance, restore.Subject.Incarnation}))
}

// LatestIncarnation returns the highest known incarnation of an instance, or 0.
func (f *Dir) LatestIncarnation(instance order.ID) (latest uint64, err error) {
	all, err := f.loadIdentities()
	for number := range all.Instances[instance.String()] {
		latest = max(latest, number)
	}
	return latest, err
}

// IsPractice reports whether the workstation knows a cluster as one that was restored for practice.
// A restore that is not for practice makes the workstation forget older incarnations, so every
// known one except the lowest is for practice.
func (f *Dir) IsPractice(cluster Incarnation) (bool, error) {
	all, err := f.loadIdentities()
	return slices.Index(slices.Sorted(maps.Keys(all.Instances[cluster.Instance.String()])), cluster.Number) > 0, err
}

// KnowsUnits reports whether the workstation knows any crypto unit, of any instance.
func (f *Dir) KnowsUnits() (bool, error) {
	all, err := f.loadIdentities()
	for _, incarnations := range all.Instances {
		for _, units := range incarnations {
			if len(units) > 0 {
				return true, err
			}
		}
	}
	return false, err
}

// changeIdentities changes the known crypto units of one incarnation.
func (f *Dir) changeIdentities(cluster Incarnation, change func(map[uint32]string)) error {
	all, err := f.loadIdentities()
	if err != nil {
		return err
	}
	known, err := all.knownUnits(cluster)
	if err != nil {
		return err
	}
	remembered, instance := map[uint32]string{}, cluster.Instance.String()
	maps.Copy(remembered, known)
	change(remembered)
	if all.Instances[instance] == nil {
		all.Instances[instance] = map[uint64]map[uint32]string{}
	}
	all.Instances[instance][cluster.Number] = remembered
	return f.write(identitiesFile, all)
}

func (f *Dir) loadIdentities() (identities, error) {
	all := identities{Instances: map[string]map[uint64]map[uint32]string{}}
	err := f.read(identitiesFile, &all)
	// The first files had no incarnations. Their crypto units are those of the cluster in use.
	var first struct {
		Instances map[string]map[uint32]string `json:"instances"`
	}
	if err == nil || f.read(identitiesFile, &first) != nil {
		return all, err
	}
	all.Instances = map[string]map[uint64]map[uint32]string{}
	for instance, units := range first.Instances {
		all.Instances[instance] = map[uint64]map[uint32]string{1: units}
	}
	return all, nil
}
