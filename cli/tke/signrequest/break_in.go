package signrequest

import (
	"io"

	"tumbler/cli/command"
)

// BreakInCosts returns what a rotation after a break-in costs, in paragraphs. They depend on no
// answer of a node, so that a node of the intruder cannot hide one.
func BreakInCosts() []string {
	return []string{
		"Blobs of GREP11 and session objects of PKCS #11 that programs hold are lost, unless the " +
			"programs call RewrapKeyBlob before the activation. The objects of tokens are kept.",
		"Backups under the old master key become unreadable, unless they have the file of a crypto " +
			"unit. Scheduled backups have that file, and with it the stolen master key.",
		"Up to three scheduled backups follow soon, and each can delete an older one. First copy the " +
			"earlier backups away, and check whether the intruder has deleted keys that only they have.",
		"All bearer tokens, web sessions and PKCS #11 logins end at the activation. API keys and " +
			"PINs work until you replace them. Restart programs that do not sign in again by themselves.",
		"Every crypto unit of the instance gets the new master key. Remove the nodes that the " +
			"intruder has had before you order this rotation (`tumbler tke unenroll`).",
	}
}

// ShowBreakInCosts prints BreakInCosts below a warning.
func ShowBreakInCosts(w io.Writer) {
	command.PrintWarning(w, "A rotation after a break-in destroys the old master key.")
	for _, cost := range BreakInCosts() {
		command.PrintWrapped(w, "- ", cost)
	}
}
