package ep11

import (
	"bytes"
	"crypto/hmac"
	"encoding/binary"
	"slices"
	"time"

	ck "tumbler/cryptoki"
	"tumbler/fsm"
	"tumbler/kms"
)

// A ticket proves a login. It is valid only with the API key that has logged in, and until the PIN
// changes. It has one of two forms:
//
//   - A renewable ticket has the user (1 byte), a version of the token key (4), the beginning of
//     the PIN's salt (8), and a MAC under that version (16). It ends with the version.
//   - A lasting ticket has the user and a MAC under the record key. It is for callers that cannot
//     log in again by themselves, such as the module of release 0.1.0.
const (
	ticketSaltOffset    = 1 + 4
	ticketSaltSize      = 8
	ticketMACSize       = len(fsm.AuthTag{})
	renewableTicketSize = ticketSaltOffset + ticketSaltSize + ticketMACSize
)

// loginMessage returns what the MAC of a ticket covers. That is the hash, and not just the salt.
// Otherwise a new PIN with the same request id would keep old tickets valid.
func (c *call) loginMessage(t *token, user ck.User) []byte {
	apiKey := c.User().APIKey
	return pinMessage("login", t, user, slices.Concat(apiKey[:], t.Content.PINs[user].Hash[:]))
}

func (c *call) lastingTicket(t *token, user ck.User) ([]byte, error) {
	mac, err := c.MAC(c.loginMessage(t, user))
	return append([]byte{byte(user)}, mac[:]...), err
}

// renewableTicket returns the ticket under a version of the token key, and when it ends; zero: not
// known yet. The ticket is nil if the version is not valid.
func (c *call) renewableTicket(t *token, user ck.User, version uint32) (ticket []byte, end time.Time, err error) {
	mac, end, err := c.TokenMAC(version, c.loginMessage(t, user))
	if mac == nil {
		return nil, end, err
	}
	ticket = binary.BigEndian.AppendUint32([]byte{byte(user)}, version)
	return slices.Concat(ticket, t.Content.PINs[user].Salt[:ticketSaltSize], mac[:ticketMACSize]), end, nil
}

// knowsRenewableTickets reports whether every node of the cluster can check renewable tickets.
func (c *call) knowsRenewableTickets() bool {
	return c.View().Cluster().FeatureLevel >= fsm.RetirementLevel
}

// newTicket returns the ticket for a user whose PIN was right.
func (c *call) newTicket(t *token, user ck.User, renewable bool) ([]byte, error) {
	if !renewable || !c.knowsRenewableTickets() {
		return c.lastingTicket(t, user)
	}
	version, err := c.CurrentTokenVersion()
	if err != nil {
		return nil, err
	}
	ticket, _, err := c.renewableTicket(t, user, version)
	if ticket == nil && err == nil {
		err = fsm.ErrOwnKeyChanged
	}
	return ticket, err
}

// hasMade reports whether a renewable ticket names this PIN. The ticket need not be valid.
func (p pin) hasMade(ticket []byte) bool {
	return len(ticket) == renewableTicketSize && bytes.HasPrefix(ticket[ticketSaltOffset:], p.Salt[:ticketSaltSize])
}

func loginEnded(t *token) error {
	return ck.CKR_USER_NOT_LOGGED_IN.With("the login to the token %q is no longer valid, since the PIN or the master key has changed: log in again", t.Name)
}

// isLoggedIn reports whether a ticket is one of this user. It returns an error if it claims so, and
// is not valid. It sets c.loginEnd.
func (c *call) isLoggedIn(t *token, user ck.User, ticket []byte) (_ bool, err error) {
	if len(ticket) == 0 || ck.User(ticket[0]) != user {
		return false, nil
	}
	if action, _ := actionFor(user, kms.ActionLoginOfficer, kms.ActionLoginUser); !c.AllowsInToken(action, t.ID) {
		return false, ck.CKR_USER_NOT_LOGGED_IN.With("the roles of this API key no longer allow a login as the %v", user)
	}
	var valid []byte
	if len(ticket) == renewableTicketSize {
		valid, c.loginEnd, err = c.renewableTicket(t, user, max(1, binary.BigEndian.Uint32(ticket[1:])))
	} else if !t.Content.PINs[user].OnlyRenewable {
		valid, err = c.lastingTicket(t, user)
	}
	if err == nil && (!hmac.Equal(ticket, valid) || !t.Content.PINs[user].status().IsSet) {
		err = loginEnded(t)
	}
	return err == nil, err
}
