package web

import (
	"tumbler/api/client"
	"tumbler/api/web/theme"
)

// rotateDialog offers both policies of a rotation, and says what each does to applications.
func rotateDialog(o client.Overview) theme.Dialog {
	const rotate = "tumbler tke auto-mk-rotate --policy "
	return theme.Dialog{ID: "rotate", Button: "Rotate master key…", Main: true,
		Title: "Rotate the master key",
		Text: "Run one of these on an administrator’s workstation. " + signers(o) + " it there. " +
			"If custodians bring the new master key in parts, run `tumbler tke app` instead.",
		Choices: &theme.Commands{Items: []theme.Command{
			{Heading: "Online", Text: "Nothing stops. Applications work as usual.", Command: rotate + "online"},
			{Heading: "Restricted, the default", Text: restrictedText(o) + kmipText(o), Command: rotate + "restricted"},
		}}}
}

// kmipText returns a sentence, after a space, if the cluster has KMIP objects. Without it, people
// would think that the policy restricted also stops new keys of KMIP clients.
func kmipText(o client.Overview) string {
	return when(o.KMIPObjects > 0, " KMIP clients work as usual, and can create keys.")
}

// restrictedText says what the policy restricted would stop in this cluster.
func restrictedText(o client.Overview) string {
	text := "Until the rotation ends, nobody can create, import or rotate keys, or create vaults. "
	switch {
	case o.PKCS11Tokens > 0:
		text += "All use of GREP11 and of your " + theme.Words(uint64(o.PKCS11Tokens), "PKCS #11 token") +
			" stops, including signing and decrypting."
	case o.HeldBlobs:
		text += "All use of GREP11 stops, including signing and decrypting."
	default:
		return text + "GREP11 and PKCS #11 stop too, but this cluster has no keys for them."
	}
	return text + " Afterwards programs must rewrap their blobs, and recreate their session objects."
}
