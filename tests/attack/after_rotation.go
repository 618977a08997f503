package main

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/cryptounit"
	"tumbler/fsm"
	"tumbler/tests/fixtures/stolenfiles"
)

// runAfterRotation checks what the rotation alone must achieve. Later steps would hide a failure,
// since they delete the old token, the old API keys and all retired master keys.
func (r *round) runAfterRotation(ctx context.Context) error {
	return r.try(ctx, r.logInAgain, []secretAttempt{
		{"the old ticket uses a key of the old token", r.useTicket(ck.CKR_USER_NOT_LOGGED_IN)},
		{"the old token key and record key make tickets without the PIN", r.makeTickets},
		{"the recovery unit keeps the stolen master key", r.findMasterKey},
	})
}

// logInAgain checks that the PINs and the key of the old token still work.
func (r *round) logInAgain(ctx context.Context, conn *grpc.ClientConn) error {
	r.token = r.oldToken
	r.token.conn = conn
	var user wire.Session
	err := errors.Join(r.token.authenticate(ctx, r.APIKey),
		r.token.login(ctx, ck.CKR_OK, ck.SecurityOfficer, attackedPIN, new(wire.Session)),
		r.token.login(ctx, ck.CKR_OK, ck.NormalUser, attackedPIN, &user))
	return errors.Join(err, r.token.encrypt(ctx, ck.CKR_OK, ck.Reference(r.token.object, user.Ticket)))
}

// findMasterKey opens the file of the only recovery unit. That still has the master key that the
// rotation of fill has retired.
func (r *round) findMasterKey(context.Context) error {
	files, err := stolenfiles.FromBackup(r.backup, r.sealingKey(recoveryNode), r.backup+".recovery")
	if err != nil {
		return err
	}
	return files.With(func(unit *cryptounit.Unit, _ *fsm.View) error {
		status, stolen := unit.Status(), r.unit.Status().Registers.CurrentPattern
		kept := append(slices.Clone(status.Retired), status.Registers.CurrentPattern)
		if len(kept) != 2 || slices.Contains(kept, stolen) {
			return fmt.Errorf("it has the master keys %v, want two others than %v", kept, stolen)
		}
		return nil
	})
}
