package command

// HintLostAPIKeys says what to do if nobody has the secret of an API key that can create others.
const HintLostAPIKeys = "If every Manager's API key is lost, administrators can create a new one with `tumbler tke apikey-add`. " +
	"An instance that has no administrators yet needs `tumbler tke auto-init` first."

// kmsHints says which command helps after an error of the key interface, by its reason code. The
// node's message is for programs, and names no command.
var kmsHints = map[string]string{
	"API_KEY_NOT_FOUND_ERR": HintLostAPIKeys,
	"KEY_NOT_FOUND_ERR":     "Give a name, an alias or the whole ID, not only its first digits.\n`tumbler kms key list --all` shows names and whole IDs.",
	"KEY_DELETED_ERR":       "`tumbler kms key restore KEY` restores a key within 30 days of its deletion.",
	"KEY_ACTION_INVALID_STATE_ERR": "`tumbler kms key show KEY` shows the key's state and policies.\n" +
		"A suspended key needs `tumbler kms key enable KEY`, and a destroyed one\n`tumbler kms key restore KEY`. For the copy of a managed key, use\n`tumbler key activate KEY`.",
	"KEY_MATERIAL_MISMATCH_ERR": "Check the file of --import, and --import-encoding if it is hex or base64.\nTo restore a deleted key, you can omit --import.",
	"KEY_PAYLOAD_REQ_ERR":       "Give the new key material with --import FILE.",

	"KEY_ALIAS_NOT_UNIQUE_ERR": "All key rings share the aliases, so a key that you cannot see may have it.\n" +
		"Choose another alias. Or, if the key is yours, remove the alias from it with\n`tumbler kms alias delete KEY ALIAS`.",
	"TOO_MANY_ALIASES_ERR": "Remove one with `tumbler kms alias delete KEY ALIAS`.",

	"NOT_DUAL_AUTH_ERR": "`tumbler kms key-policy set KEY --dual-auth-delete on` gives it the policy.",
	"AUTHORIZATIONS_NOT_MET": "One user runs `tumbler kms key set-for-deletion KEY`.\n" +
		"Then another one runs `tumbler kms key delete KEY` within 7 days.",

	"KEY_RING_NOT_FOUND_ERR": "`tumbler kms key-ring list` lists the key rings.\n" +
		"`tumbler kms key-ring create RING` creates one.",
	"KEY_RING_NOT_EMPTY_ERR": "`tumbler kms key list --all --key-ring RING` lists its keys.\n" +
		"`tumbler kms key move KEY default` moves one; --force moves deleted ones.\n" +
		"Whoever has a role for default can then restore and use them.",
	"TOO_MANY_KEY_RINGS_ERR": "Delete one with `tumbler kms key-ring delete RING`.",

	"KEY_CREATE_IMPORT_ACCESS_ERR": "`tumbler kms instance-policy show` shows what is allowed.",
	"POLICY_EXCLUDES_CALLER_ERR":   "Add this machine's address, or run the command on a machine that stays allowed.",
	"NETWORK_NOT_ALLOWED_ERR": "Use a machine that is allowed. If there is none, administrators run\n" +
		"`tumbler tke apikey-add`: for an hour that API key can run\n`tumbler kms instance-policy set` from anywhere.",

	"IMPORT_TOKEN_NOT_FOUND_ERR": hintNewImportToken,
	"IMPORT_TOKEN_EXPIRED_ERR":   hintNewImportToken,
	"INCORRECT_NONCE_ERR": "Somebody may have replaced the import token. Encrypt the key material for the\n" +
		"current one: --import-token does that.",

	"PROTECTED_RESOURCE_ERR": "`tumbler kms registration list KEY` shows the resources that need the key.\n" +
		"To delete the key anyway, add --force.",
	"PREV_KEY_DEL_ERR": "`tumbler kms registration list KEY` shows which registrations prevent it.\n" +
		"First delete them with `tumbler kms registration delete KEY CRN`.",
	"REGISTRATION_NOT_UNIQUE_ERR": "`tumbler kms registration replace KEY CRN` gives it other settings.",
	"REGISTRATION_NOT_FOUND_ERR":  "`tumbler kms registration list KEY` lists the key's registrations.",

	"PKCS11_TOKEN_NOT_FOUND_ERR": "`tumbler pkcs11 token list` lists the tokens that your roles cover.",
	"PKCS11_TOKEN_NOT_EMPTY_ERR": "`tumbler pkcs11 token show LABEL` lists its objects. --force destroys them.",

	"KMIP_NOT_FOUND_ERR":     "`tumbler kmip adapter list` lists the adapters, and `tumbler kmip object list`\nthe objects of one.",
	"KMIP_OBJECT_IN_USE_ERR": "To delete it anyway, add --force.",

	"IN_USE_ERR":          "`tumbler key list`, `tumbler template list` and `tumbler keystore list` show\nwhat a vault has. `tumbler keystore delete` takes --mode.",
	"INVALID_STATE_ERR":   "`tumbler key show KEY` and `tumbler template show TEMPLATE` show the state.",
	"IF_MATCH_FAILED_ERR": "Nothing was changed. Look at it with `show`, and run the command again.",
}

// hintUseImportToken replaces the hint about the policy if only the import token was missing.
const hintUseImportToken = "Import a root key with --import-token. A standard key cannot be imported."

const hintNewImportToken = "Create a new one with `tumbler kms import-token create`."
