// Package exposure lists what the intruder of a break-in saw or could have made, and what is not
// renewed yet. fsm.Lockout decides that, and no time in a record.
//
// The intruder may have chosen any name. So the commands in the list contain only ids and numbers.
package exposure

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// kind is a kind of exposed things. Scripts use the values.
type kind string

const (
	member      kind = "member"
	joinToken   kind = "join-token"
	apiKey      kind = "api-key"
	issuer      kind = "issuer"
	ownKeys     kind = "own-keys"
	retiredKey  kind = "retired-key"
	subkey      kind = "subkey"
	importToken kind = "import-token"
	credentials kind = "keystore"
	bridge      kind = "bridge"
	managedKey  kind = "managed-key"
	rotatedKey  kind = "key"
	replacedKey kind = "fixed-key"
	oldVersions kind = "key-versions"
	userPIN     kind = "pin"
	officerPIN  kind = "so-pin"
	tokenObject kind = "token-object"
	kmipClient  kind = "kmip-client"
	kmipObject  kind = "kmip-object"
	cleanup     kind = "clean-up"
	backup      kind = "backup"
)

// kinds has all kinds, in the order in which to renew them.
var kinds = []struct {
	kind   kind
	advice string
}{
	{member, "No administrator has enrolled these members. Remove them, or enroll your own."},
	{joinToken, "The intruder may have made these join tokens."},
	{apiKey, "Let administrators order a new Manager " +
		"(`tumbler tke apikey-add --name new-manager --secret-out FILE`). Put it into TUMBLER_API_KEY, " +
		"create new API keys for your programs, and delete these."},
	{issuer, "The intruder may have chosen the keys of these issuers. With the new Manager, replace " +
		"your own (`tumbler kms issuer add --replace`) before you give them rules, and delete the others."},
	{ownKeys, "The cluster replaces its own keys by itself while no order is open. Wait for that."},
	{retiredKey, "Recovery units keep these earlier master keys, which open old backups."},
	{subkey, "Programs got blobs of GREP11 under the new master key before the cutover, so the stolen " +
		"master key opens and forges all such blobs. Rotate once more, and let programs make new keys."},
	{importToken, "The intruder can decrypt the keys that are imported with this token."},
	{credentials, "Check each address, and delete a keystore that is not yours. Give the others new " +
		"credentials, and revoke the old ones there. If the stored ones were damaged, do that twice."},
	{bridge, "Give each bridge its address and a new API key of the old service, and revoke the old " +
		"one there. Switch off a bridge that is not yours."},
	{kmipClient, "The intruder may have registered these certificates. Delete them all, and then add " +
		"your own again with the new Manager. They can keep their keys."},
	{managedKey, "A new version counts if no keystore of its vault is listed, once it is in use."},
	{rotatedKey, "`tumbler kms key rotate --all` rotates the active keys that the cluster has " +
		"generated. Delete the keys that are not yours."},
	{replacedKey, "Standard keys and keys that have expired get no new version. Give your programs " +
		"new keys, and let them encrypt their data again. Only then delete these."},
	{oldVersions, "Stolen versions of these keys still decrypt and verify. Encrypt your data again, " +
		"and then switch them off: `tumbler kms key min-version --all current`."},
	{userPIN, "Give the users of these tokens other PINs, or replace the tokens."},
	{officerPIN, "Give the security officers of these tokens other PINs, or replace the tokens."},
	{tokenObject, "Let your applications make new keys and certificates, and encrypt their data " +
		"again. Only then destroy these objects (`pkcs11-tool --delete-object`). Look first, as " +
		"below: a new object may have the same label or ID."},
	{kmipObject, "First renew the root key and the certificates of each adapter. Then let its clients " +
		"make new keys, encrypt their data again, and destroy these. Look first, as below."},
	{cleanup, "The nodes remove the old blobs from their files by themselves. The status names " +
		"those that are late."},
	{backup, "Do this last. A backup from before everything above is renewed brings stolen secrets " +
		"back, so it does not count."},
}

const (
	sampleSize = 5    // items of each kind in a list of all kinds
	pageSize   = 5000 // items on a page of one kind
)

// Query says what to list, and has what the state does not know.
type Query struct {
	Kind, After string // see client.Client.Exposure
	Members     []client.Member
	Now         fsm.Time
	WorkPerPage int // for Page; 0: workPerPage
}

// lister collects one answer.
type lister struct {
	Query
	ctx     context.Context
	view    *fsm.View
	lockout fsm.Lockout
	limit   int
	groups  map[kind]*client.ExposedGroup // of the kinds that the query asks for

	isByID   bool   // from now on, add gets the things of each kind in the order of their ids
	workLeft int    // see workPerPage
	records  uint64 // how many the stages after the first have read
	next     string // the cursor at which walk has stopped; "": it has not
}

// List returns the answer to a query, however many records it must read for that. For a wrong query
// the error is a *client.Error.
func List(ctx context.Context, v *fsm.View, q Query) (out client.Exposure, err error) {
	l, err := newLister(ctx, v, q)
	if err != nil {
		return out, err
	}
	after, _ := order.ParseID(q.After) // without an id the scan begins at the first record
	if err := l.walk(firstPage, after); err != nil {
		return out, err
	}
	out = l.result()
	out.Groups = slices.DeleteFunc(out.Groups, func(g client.ExposedGroup) bool { return g.Count == 0 })
	return out, nil
}

// result returns a group for each kind that the query asks for.
func (l *lister) result() client.Exposure {
	out := client.Exposure{Order: l.view.Retirement().BreakIn.OrderNumber, LockedOut: l.lockout.Index != 0}
	for _, k := range kinds {
		if g := l.groups[k.kind]; g != nil {
			l.trim(g)
			out.Groups = append(out.Groups, *g)
		}
	}
	if l.pageIsFull() {
		out.Groups[0].Count, out.Next = pageSize, out.Groups[0].Items[pageSize-1].ID
	}
	return out
}

func newLister(ctx context.Context, v *fsm.View, q Query) (l *lister, err error) {
	l = &lister{
		Query: q, ctx: ctx, view: v, limit: sampleSize,
		groups: map[kind]*client.ExposedGroup{}, workLeft: math.MaxInt,
	}
	var names []string
	for _, k := range kinds {
		name := string(k.kind)
		if names = append(names, name); q.Kind == "" || q.Kind == name {
			l.groups[k.kind] = &client.ExposedGroup{Kind: name, Advice: k.advice, Items: []client.ExposedItem{}}
		}
	}
	if len(l.groups) == 0 || q.Kind == "" && q.After != "" {
		return nil, &client.Error{Code: client.CodeInvalidRequest,
			Message: fmt.Sprintf("there is no kind %.40q", q.Kind),
			Hint:    "give one of " + strings.Join(names, ", ")}
	}
	if q.Kind != "" {
		l.limit = pageSize
	}
	l.lockout, err = v.StoredLockout()
	return l, err
}

// wants reports whether the query asks for one of these kinds.
func (l *lister) wants(some ...kind) bool {
	return slices.ContainsFunc(some, func(k kind) bool { return l.groups[k] != nil })
}

// pageIsFull reports whether the query asks for one kind, and that needs another page.
func (l *lister) pageIsFull() bool { return l.Kind != "" && l.groups[kind(l.Kind)].Count > pageSize }

// add counts an item, and keeps it if it is among the first. In command, {} stands for the id.
func (l *lister) add(k kind, id any, name, command string) {
	g := l.groups[k]
	if g == nil {
		return
	}
	if l.isByID && len(g.Items) >= l.limit {
		g.Count++
		return
	}
	text := fmt.Sprint(id)
	if text <= l.After {
		return
	}
	g.Count++
	command = strings.ReplaceAll(command, "{}", text)
	g.Items = append(g.Items, client.ExposedItem{ID: text, Name: name, Command: command})
	if len(g.Items) > 2*l.limit {
		l.trim(g)
	}
}

func (l *lister) trim(g *client.ExposedGroup) {
	slices.SortFunc(g.Items, func(a, b client.ExposedItem) int { return strings.Compare(a.ID, b.ID) })
	g.Items = g.Items[:min(len(g.Items), l.limit)]
}
