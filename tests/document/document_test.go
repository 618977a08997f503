package document

import (
	"fmt"
	"maps"
	"os"
	"path"
	"slices"
	"strings"
	"testing"

	"tumbler/api/admin"
	"tumbler/api/client"
	"tumbler/api/grep11"
	"tumbler/api/grep11/wire"
	"tumbler/api/rest"
	"tumbler/api/web"
	"tumbler/kms"
)

const accessHead = `# Who may do what
Programs call Tumbler with an API key, and people with a certificate. Access to keys comes from an API key, or from a quorum of administrators who sign, and never from a certificate.

This file is generated from the code, and tests try each line. To update it, run ` + "`UPDATE_GOLDEN=1 go test ./tests/document -run Access`" + `.

## Programs, with an API key
` + "`tumbler kms apikey create`" + ` creates an API key with one or more roles. Each role is for one key, for a key ring, or for the whole instance, and can have an end date.

- ReaderPlus, Writer and Manager include the roles to the left of them.
- Only KeyPurge can purge keys, and it can do nothing else. This protects against mistakes, but not against a Manager of the instance, who can create an API key with this role.
- A Manager whose role has an end date can create and delete only API keys that end by then, and delete its own.

`

const accessVaults = `
If a call has several names in the audit log, its body decides: a new key with a payload is an import, and a restore with a payload restores quarantined material.
A call that is rejected before its body is read has the first name. ` + "`POST /identity/token` and `POST /v1/auth/approle/login`, which take the API key itself, are `token.issue`" + `.

Without the right role the answer is 403, whether the key exists or not. With a role for a key ring, it is 404 for keys in other key rings, as for keys that do not exist.
To move a key, a Manager needs a role for both key rings. [Policies](policies.md) can forbid what a role allows.

### Vaults
A role for [vaults](orchestrator-api.md) is for one vault, or for the whole instance. ReaderPlus and Writer of the instance may do what a Reader may.

- Lists have only what is in the caller's vaults. For everything in other vaults the answer is 404.
- To create a key from a template that makes active keys, a KeyCreator must also be a KeyDeployer.
- To create an internal keystore, the caller must also be allowed to import keys into its key ring.
- To approve or reject a change, the caller needs the role for that change. Nobody approves their own change.

`

const accessTokens = `
### GREP11 and PKCS #11
KeyOperator and KeystoreOperator are for one [PKCS #11 token](pkcs11.md), or for the whole instance. To create a token, and for all other roles, the role must be for the instance. ReaderPlus may do what a Reader may.
A role for one token also allows the calls of [GREP11](grep11.md) with blobs that the caller holds. A role does not replace a PIN: private objects, and all changes of objects, also need a login.

`

const accessMiddle = `
## People, in a browser
The web pages at ` + "`/ui/`" + ` ask for an API key, and allow what its roles allow. A session lasts 12 hours, and ends earlier if the API key is deleted. Roles that expire meanwhile allow nothing any more.
Until there is a master key, nobody can sign in, and everybody can see the overview.
The page of a key shows its last ten calls on that node, with the names of the callers, to Managers of the key. It searches only the newest MiB of the audit log.
Only Managers can give a new key its own policies, and only Managers of the instance see all of its policies. Whoever may create keys sees three of them in that form: rotation, dual authorization, and which keys may be created and imported. What the roles do not allow is disabled, and says which role it needs.

`

const accessPeople = `
### With OpenID Connect
People can also sign in with an OpenID provider, such as Keycloak or Dex. Each of their groups gets the roles of an API key. Nobody needs the secret of this API key:

` + "```" + `
$ tumbler kms apikey create --name staff --role Reader
` + "```" + `

Add this to the configuration of each operational node, and start the node again. [` + "`" + `configs/operational.yaml` + "`" + `](../configs/operational.yaml) explains all keys.

` + "```" + `yaml
oidc:
  name: Example
  issuer: https://login.example.com
  client_id: tumbler
  client_secret_file: /etc/tumbler/oidc.secret
  groups:
    staff: 5d4c2a1e-1111-4222-8333-444455556666  # the ID of the API key
` + "```" + `

The provider must know the redirect URI of each node, ` + "`" + `https://node-1.example.com:8443/ui/oidc/callback` + "`" + `. The audit log has the person's name. To end all sessions of a group, delete its API key.
If a person leaves a group, a session that is already open lasts for up to 12 hours.

## People, with a certificate
` + "`tumbler pki client`" + ` issues certificates for operators and auditors. To change a master key, the administrators or a crypto unit, an operator also needs signatures of administrators.
An operator can remove a node only if its crypto unit is not enrolled, or if the node runs and has lost its log.

`

// TestAccessDocument checks that docs/access.md lists the calls of the API with the roles that the code requires. Tests of the packages api/rest, api/web and
// api/admin try every line.
func TestAccessDocument(t *testing.T) {
	roles := []kms.Role{kms.RoleReader, kms.RoleReaderPlus, kms.RoleWriter, kms.RoleManager, kms.RoleKeyPurge}
	var b strings.Builder
	b.WriteString(accessHead)
	fmt.Fprintf(&b, "| Call | In the audit log |%s The role must be for |\n|---|---|%s---|\n", joinCells(roles, func(r kms.Role) string { return string(r) }), strings.Repeat(":-:|", len(roles)))
	var vaultCalls []rest.Route
	tokenCalls := map[kms.Action][]string{}
	for _, call := range rest.Routes() {
		if isForTokens(call.Action) {
			tokenCalls[call.Action] = append(tokenCalls[call.Action], call.Method+" "+call.Path)
			continue
		}
		if strings.HasSuffix(call.Path, "/{option}") { // the same call as without it
			continue
		}
		if strings.HasPrefix(call.Path, "/api/v4/") {
			vaultCalls = append(vaultCalls, call)
			continue
		}
		names := fmt.Sprintf("`%s`", call.Action)
		for _, other := range call.ActionsByBody {
			names += fmt.Sprintf(", `%s`", other)
		}
		fmt.Fprintf(&b, "| `%s %s` | %s |%s %s |\n", call.Method, call.Path, names, joinCells(roles, func(r kms.Role) string { return checkMark(r.Allows(call.Action)) }), call.Action.Scope())
	}
	b.WriteString(accessVaults)
	vaultRoles := []kms.Role{kms.RoleReader, kms.RoleVaultAdministrator, kms.RoleKeyCreator, kms.RoleKeyDeployer, kms.RoleManager}
	fmt.Fprintf(&b, "| Call | In the audit log |%s The role must be for |\n|---|---|%s---|\n", joinCells(vaultRoles, func(r kms.Role) string { return string(r) }), strings.Repeat(":-:|", len(vaultRoles)))
	for _, call := range vaultCalls {
		fmt.Fprintf(&b, "| `%s %s` | `%s` |%s %s |\n", call.Method, call.Path, call.Action, joinCells(vaultRoles, func(r kms.Role) string { return checkMark(r.Allows(call.Action)) }), call.Action.Scope())
	}
	writeTokenCalls(&b, tokenCalls)
	b.WriteString(accessMiddle)
	writePages := func(roles []kms.Role, forVaults bool) {
		fmt.Fprintf(&b, "| Page or form | In the audit log |%s The role must be for |\n|---|---|%s---|\n", joinCells(roles, func(r kms.Role) string { return string(r) }), strings.Repeat(":-:|", len(roles)))
		for _, page := range web.Routes() {
			if isForTokens(page.Action) || forVaults != (page.Action.Scope() == kms.ScopeVault || page.Action == kms.ActionCreateVault) {
				continue
			}
			names := fmt.Sprintf("`%s`", page.Action)
			for _, other := range page.ActionsByForm {
				names += fmt.Sprintf(", `%s`", other)
			}
			path := strings.TrimSuffix(page.Path, "{$}")
			fmt.Fprintf(&b, "| `%s %s` | %s |%s %s |\n", page.Method, path, names, joinCells(roles, func(r kms.Role) string { return checkMark(r.Allows(page.Action)) }), page.Action.Scope())
		}
	}
	writePages(roles, false)
	b.WriteString("\nPeople whose roles are only for vaults begin at the list of their vaults. No page shows the credentials of a keystore.\n\n")
	writePages(vaultRoles, true)
	for _, action := range kms.Actions() {
		if !strings.Contains(b.String(), "`"+string(action)+"`") {
			t.Errorf("the audit log can contain the action %s, but %s has no call with this action", action, "docs/access.md")
		}
	}
	b.WriteString(accessPeople)
	fmt.Fprintf(&b, "| Call | auditor | operator |\n|---|:-:|:-:|\n")
	for _, call := range admin.Routes() {
		if call.Successor != "" { // docs/compatibility.md has the old paths
			continue
		}
		fmt.Fprintf(&b, "| `%s %s%s` | %s | ✓ |\n", call.Method, client.AdminPrefix, call.Path, checkMark(call.Role == admin.Auditor))
	}
	const file = "../../docs/access.md"
	if os.Getenv("UPDATE_GOLDEN") != "" {
		if err := os.WriteFile(file, []byte(b.String()), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if text, err := os.ReadFile(file); err != nil || string(text) != b.String() {
		t.Errorf("%s is out of date: run this test with UPDATE_GOLDEN=1 (%v)", file, err)
	}
}

// actionsByUser has the methods whose action depends on who logs in.
var actionsByUser = map[string][]kms.Action{
	wire.TokensService + "/Login":  {kms.ActionLoginUser, kms.ActionLoginOfficer},
	wire.TokensService + "/SetPIN": {kms.ActionSetUserPIN, kms.ActionSetOfficerPIN},
}

func isForTokens(action kms.Action) bool {
	return action.Scope() == kms.ScopeToken || action == kms.ActionCreateToken
}

// writeTokenCalls writes a row for each action of GREP11 and PKCS #11, with its endpoints, its pages and its methods.
func writeTokenCalls(b *strings.Builder, calls map[kms.Action][]string) {
	for _, page := range web.Routes() {
		calls[page.Action] = append(calls[page.Action], page.Method+" "+page.Path)
	}
	methods := grep11.Actions()
	for _, method := range slices.Sorted(maps.Keys(methods)) {
		actions := []kms.Action{methods[method]}
		if ofUsers, ok := actionsByUser[method]; ok {
			actions = ofUsers
		}
		for _, action := range actions {
			if name := path.Base(method); !slices.Contains(calls[action], name) { // both services have a Login
				calls[action] = append(calls[action], name)
			}
		}
	}
	roles := []kms.Role{kms.RoleReader, kms.RoleKeyOperator, kms.RoleWriter, kms.RoleKeystoreOperator, kms.RoleManager}
	b.WriteString(accessTokens)
	fmt.Fprintf(b, "| Call, method or page | In the audit log |%s\n|---|---|%s\n", joinCells(roles, func(r kms.Role) string { return string(r) }), strings.Repeat(":-:|", len(roles)))
	for _, action := range slices.Sorted(maps.Keys(calls)) {
		if isForTokens(action) {
			fmt.Fprintf(b, "| `%s` | `%s` |%s\n", strings.Join(calls[action], "`, `"), action, joinCells(roles, func(r kms.Role) string { return checkMark(r.Allows(action)) }))
		}
	}
}

func joinCells(roles []kms.Role, text func(kms.Role) string) (cells string) {
	for _, role := range roles {
		cells += " " + text(role) + " |"
	}
	return cells
}

func checkMark(yes bool) string {
	if yes {
		return "✓"
	}
	return ""
}

// TestMissingLine checks that MissingLine compares lines in their order, and ignores numbers.
func TestMissingLine(t *testing.T) {
	const printed = "OK\nKeys:     31 of 0d18-aa\nDone in 2.5 s\n"
	for expected, want := range map[string]string{
		"OK\nDone in 7.1 s":        "",
		"…\nKeys: 5 of 0c2f-bb":    "",
		"Done in 2.5 s\nOK":        "OK",
		"FAILED":                   "FAILED",
		"Keys:  31 of 0d18-aa fit": "Keys:  31 of 0d18-aa fit",
	} {
		if got := MissingLine(strings.Split(expected, "\n"), printed); got != want {
			t.Errorf("%q: MissingLine returns %q, want %q", expected, got, want)
		}
	}
}
