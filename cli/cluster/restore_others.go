package cluster

import (
	"slices"
	"strconv"
	"strings"

	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signrequest"
	"tumbler/cryptounit/order"
	"tumbler/internal/textfile"
	"tumbler/node"
)

// otherUnits returns the crypto units of --operational and --recovery, by number. own is the number
// of the restored unit.
func otherUnits(c *ceremony.Ceremony, own uint32) (units []order.UnitRef, err error) {
	for _, role := range []order.Role{order.Operational, order.Recovery} {
		if err := c.CheckRequires(role.String(), ceremony.FlagOrder); err != nil {
			return nil, err
		}
		for _, text := range c.CommaSeparated(role.String(), "") {
			digits, fingerprint, _ := strings.Cut(text, "=")
			number, err := strconv.ParseUint(digits, 10, 32)
			u := order.UnitRef{Number: uint32(number), Role: role}
			if err != nil || number == 0 || u.Identity.UnmarshalText(textfile.HexDigits(fingerprint)) != nil {
				return nil, c.UsageErrorf("--%v %s is not NUM=FINGERPRINT: `sudo tumbler setup` on that node shows its 64 hex digits", role, text)
			}
			if u.Number == own || slices.ContainsFunc(units, func(o order.UnitRef) bool { return o.Number == u.Number || o.Identity == u.Identity }) {
				return nil, c.UsageErrorf("--%v %s has the number or the fingerprint of another node", role, text)
			}
			units = append(units, u)
		}
	}
	ceremony.SortUnits(units)
	return units, nil
}

// restoreRequest returns the restore order, followed by those that enroll the other crypto units
// and give them the master keys.
func restoreRequest(r node.RestorePlan, others []order.UnitRef) (*signrequest.SigningRequest, error) {
	if len(others) == 0 {
		return signrequest.ForOrder(r.Order, &r.Administrators)
	}
	enroll := r.Order
	enroll.Kind, enroll.Subject, enroll.RestorePoint = order.Enroll, order.Subject{Units: others}, nil
	recovery := enroll
	recovery.Kind, recovery.Generator, recovery.Subject.Pattern = order.Recover, r.Order.Subject.Units[0].Number, r.Order.CurrentPattern
	if slices.ContainsFunc(others, func(u order.UnitRef) bool { return u.Role == order.Recovery }) {
		recovery.Retired = r.Movable[max(0, len(r.Movable)-order.MaxRetired):]
	}
	return signrequest.ForOrders([]order.Order{r.Order, enroll, recovery}, &r.Administrators)
}
