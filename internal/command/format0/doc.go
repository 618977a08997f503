// Package format0 has what the program knows about the data of commit 73211af5, the release before
// 0.1.0. Its files have the number 1 in their headers too, so their content tells them apart. The
// documents call them format 0: see docs/operate/format-0.md.
//
// Mount adds all of it to the command line: `tumbler cluster backup convert`, the check of old
// receipts, and messages for old files. Nothing else imports this package. To drop format 0, delete
// the package, that call, and tests/format0.
//
// A conversion only reads its input, and overwrites no file. It sees no key in the clear: package
// cryptounit encrypts each key again. It takes the administrators from the sealed file of a crypto
// unit, and a quorum of them must sign the restore of what it writes.
package format0

import "errors"

const commit = "73211af5"

var (
	errDamaged    = errors.New("it is damaged or incomplete")
	errNotFormat0 = errors.New("it does not have format 0, and only that needs a conversion. If a later release wrote it, use it as it is. If not, use another copy")
)
