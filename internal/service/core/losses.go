package core

import (
	"slices"
	"time"
)

// After a restore, programs may have ciphertexts and signatures of keys and versions that the
// backup did not have. The errors for those keep their codes, and name the restore.

// withLoss adds the last restore to an error that a lost key or version may have caused. It returns
// e if the cluster was never restored.
func (c *call) withLoss(e *Error) *Error {
	loss, backup := c.view.Loss(), "a backup"
	if loss.At == 0 {
		return e
	}
	if loss.Backup != 0 {
		backup = "the backup of " + loss.Backup.Time().Format(time.RFC3339)
	}
	return e.WithDetail("%s. The cluster was last restored at %s, from %s, and a restore loses "+
		"the keys and versions that are newer than its backup: ask the operator for a newer copy",
		e.Detail, loss.At.Time().Format(time.RFC3339), backup)
}

// readingActions take a ciphertext, a signature or an HMAC, which a lost key may have made.
var readingActions = []Action{ActionUnwrap, ActionRewrap, ActionKeyVerify}

// withLostKey is withLoss for a key that does not exist.
func (c *call) withLostKey(e *Error) *Error {
	if !slices.Contains(readingActions, c.event.Action) {
		return e
	}
	return c.withLoss(e)
}
