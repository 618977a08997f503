package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"tumbler/api/client"
	"tumbler/cryptounit/cryptounittest"
	"tumbler/cryptounit/order"
	"tumbler/kms"
)

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "attack:", err)
		os.Exit(1)
	}
}

// attempt is one attack, or one action that docs/design/security.md allows.
type attempt struct {
	name  string // who tries what
	flood bool

	// try makes the attempt, and returns a description of what happened. It returns an error if the
	// result is not what docs/design/security.md promises: an attack worked, or an allowed action
	// failed.
	try func(ctx context.Context, t *target) (saw string, err error)
	// shouldSucceed is set if docs/design/security.md says that the attempt succeeds.
	shouldSucceed bool
}

// attempts returns all attempts, in the order in which run makes them.
func attempts() []attempt {
	return slices.Concat(strangerAttempts(), accessAttempts(), intruderCalls(), raftAttempts(), pageAttempts(), connectionFloods(), clusterFloods(), requestFloods(), callerFloods(), pageFloods(),
		grep11Attempts(), kmipPortAttempts())
}

// outcome is the last line of the output, one JSON object.
type outcome struct {
	Attempts  int     `json:"attempts"`
	Rejected  int     `json:"refused"`         // intrusions that failed
	Withstood int     `json:"withstood"`       // floods without effect
	Granted   int     `json:"granted"`         // allowed actions that succeeded
	Denied    int     `json:"denied"`          // allowed actions that failed
	Succeeded int     `json:"succeeded"`       // intrusions and floods that succeeded
	PeakMiB   int     `json:"peak_mib"`        // the most memory that a node used
	Calls     int     `json:"calls"`           // calls of honest clients
	Slowest   float64 `json:"slowest_call_ms"` // duration of the slowest call of an honest client
	Seconds   float64 `json:"seconds"`
}

var errUnexpectedResult = errors.New("not every attempt ended as docs/design/security.md promises")

func run() error {
	binary := flag.String("binary", "bin/tumbler", "path of the program tumbler")
	port := flag.Int("base-port", 8433, "node N has its API at this port + 10 N")
	only := flag.String("only", "", "regular expression: make only the attempts whose names match it")
	flood := flag.Duration("flood", time.Second, "how long each flood lasts at least")
	short := flag.Bool("short", false, "use smaller floods, fewer keys and fewer honest calls, and wait a minute for each answer, so that the result does not depend on the speed of the machine")
	flag.Parse()
	if *short {
		floodDivisor, costlyBits, initialKeys, roundPause = 10, 2048, 1000, 2*time.Second
		callTimeout, replyTime = time.Minute, time.Minute
	}
	names, err := regexp.Compile(*only)
	if err != nil {
		return err
	}
	ctx, cancel := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer cancel()
	began := time.Now()
	out := outcome{}
	chosen := slices.DeleteFunc(attempts(), func(a attempt) bool { return !names.MatchString(a.name) })
	if len(chosen) > 0 {
		var t *target
		if t, err = startTarget(ctx, *binary, *port); err != nil {
			return errors.Join(err, t.cleanUp())
		}
		t.floodTime = *flood
		err = errors.Join(out.runAttempts(ctx, t, chosen), t.cleanUp())
		out.Calls, out.Slowest = t.callers.total()
	}
	if names.MatchString(breakInName) && ctx.Err() == nil {
		err = errors.Join(err, out.runBreakIn(ctx, *binary, *port))
	}
	if out.Succeeded+out.Denied > 0 {
		err = errors.Join(err, errUnexpectedResult)
	}
	out.Seconds = time.Since(began).Seconds()
	return errors.Join(json.NewEncoder(os.Stdout).Encode(out), err)
}

// runAttempts makes every attempt, and prints a line for each. It returns early if the cluster does
// not work again after an attempt.
func (o *outcome) runAttempts(ctx context.Context, t *target, all []attempt) error {
	for i, a := range all {
		saw, peak, err := a.runAndCheck(ctx, t)
		if a.flood {
			saw += t.describeImpact(peak)
		}
		if ctx.Err() != nil {
			return ctx.Err()
		}
		o.PeakMiB = max(o.PeakMiB, peak)
		o.record(a, saw, err)
		if err == nil {
			continue
		}
		if err := t.restartFailedNodes(ctx); err != nil {
			return fmt.Errorf("the cluster does not work after this attempt, so %[2]d attempts are left out: %[1]w", err, len(all)-i-1)
		}
	}
	return nil
}

// record counts the result of an attempt, and prints its line.
func (o *outcome) record(a attempt, saw string, err error) {
	o.Attempts++
	switch {
	case err != nil && a.shouldSucceed:
		o.Denied++
		fmt.Printf("%-10s%s: %s: %s\n", "DENIED", a.name, saw, strings.ReplaceAll(err.Error(), "\n", "; "))
	case err != nil:
		o.Succeeded++
		fmt.Printf("%-10s%s: %s: %s\n", "SUCCEEDED", a.name, saw, strings.ReplaceAll(err.Error(), "\n", "; "))
	case a.flood:
		o.Withstood++
		fmt.Printf("%-10s%s: %s\n", "withstood", a.name, saw)
	case a.shouldSucceed:
		o.Granted++
		fmt.Printf("%-10s%s: %s\n", "granted", a.name, saw)
	default:
		o.Rejected++
		fmt.Printf("%-10s%s: %s\n", "refused", a.name, saw)
	}
}

// runAndCheck makes an attempt, and checks the cluster afterwards. peak is the most memory that a
// node used during the attempt, in MiB.
func (a attempt) runAndCheck(ctx context.Context, t *target) (saw string, peak int, err error) {
	t.resetPeaks()
	t.callers.resetStats()
	saw, achieved := a.try(ctx, t)
	err = t.check(ctx)
	peak, tooMuch := t.highestPeak()
	return saw, peak, errors.Join(achieved, err, tooMuch)
}

// claim is a line of the table in docs/design/security.md, with the attempts that check it.
type claim struct {
	who      string // first cell of the line: what somebody has
	attempts []attempt
}

// claims returns the lines of the table in their order.
func claims() []claim {
	var apiKeys []attempt
	for _, role := range kms.Roles() {
		apiKeys = append(apiKeys,
			attempt{name: fmt.Sprintf("an API key with the role %s makes each call that this role does not allow", role), try: makeForbiddenCalls(role, false)})
		if isForKeys(role) {
			apiKeys = append(apiKeys, attempt{name: fmt.Sprintf("an API key with the role %s for one key makes each call on another key", role), try: makeForbiddenCalls(role, true)})
		}
	}
	return []claim{
		{"the network, or a disk without its sealing key", []attempt{
			{name: "somebody who copies the connection of a caller looks for a payload and an API key", try: copyConnection},
			{name: "somebody answers a caller in the place of a node", try: impersonateNode},
			{name: "somebody who reads the disk of a node looks for a payload", try: func(_ context.Context, t *target) (string, error) { return searchForPayload(t.dataDir(2)) }},
		}},
		{"the health port, if `listen.health_host` opens it", []attempt{
			{name: "somebody looks for a payload, an API key, the id of a key and paths in the answers of the health port", try: searchHealthPort},
		}},
		{"a snapshot, the log or a backup", []attempt{
			{name: "an operator looks for a payload in a backup and in the log", try: searchBackup},
		}},
		{"write access to a node's disk", []attempt{
			{name: "somebody writes an API key to the disk of a node", try: writeAPIKeyToDisk},
			{name: "an operator writes another administrator to the disk of a node, and orders an API key there", try: writeAdministrators},
			{name: "somebody creates an API key with a deleted one, whose record is back on the disk of a node", try: createAPIKeyWithDeletedOne},
			{name: "somebody puts the record of a deleted API key back on the disk of a node", shouldSucceed: true, try: useDeletedAPIKey},
		}},
		{"an auditor's certificate", []attempt{
			{name: "an auditor looks for a payload in every answer", try: auditorReads},
			{name: "an auditor makes each call that changes something", try: auditorChanges},
		}},
		{"an operator's certificate", []attempt{
			{name: "an operator pauses a rotation", shouldSucceed: true, try: operatorPauses},
			{name: "an operator makes an API key, and has no API key", try: operatorMakesAPIKey},
			{name: "an operator removes a sound node", try: asOperator(client.CodeForbidden, func(ctx context.Context, _ *target, c *client.Client) error {
				_, err := c.RemoveMember(ctx, 3)
				return err
			})},
			{name: "an operator signs an order for an API key, and is no administrator", try: asOperator(client.CodeUnauthorizedSigner, func(ctx context.Context, _ *target, c *client.Client) error {
				signed, err := signAPIKeyOrder(ctx, c, cryptounittest.NewKey(), cryptounittest.NewKey())
				if err == nil {
					_, err = c.SubmitOrder(ctx, signed)
				}
				return err
			})},
			{name: "an operator zeroizes a crypto unit without a signature", try: asOperator(client.CodeTooFewSignatures, func(ctx context.Context, _ *target, c *client.Client) error {
				_, err := c.Zeroize(ctx, 3, client.ZeroizeRequest{})
				return err
			})},
			{name: "an operator gives a crypto unit other administrators without a signature", try: asOperator(client.CodeConflict, func(ctx context.Context, _ *target, c *client.Client) error {
				list, err := (&order.Administrators{}).Encode()
				if err == nil {
					_, err = c.SetAdministrators(ctx, 3, client.SetAdministratorsRequest{Administrators: list})
				}
				return err
			})},
			{name: "an operator revokes another certificate as its owner", try: asOperator(client.CodeForbidden, revokeAnother(order.ByOwner))},
			{name: "an operator revokes another certificate as the CA", try: asOperator(client.CodeForbidden, revokeAnother(order.ByCA))},
		}},
		{"a [revoked](../operate/certificates.md#revoke-a-certificate) certificate", []attempt{
			{name: "a thief uses a revoked certificate: open connections, TLS sessions, and a renewal", try: useRevokedCertificate},
		}},
		{"the key of the CA", []attempt{
			{name: "somebody with the key of the CA answers a caller in the place of a node", shouldSucceed: true, try: poseWithCAKey},
		}},
		{"an invitation", []attempt{
			{name: "somebody with an invitation answers a caller in the place of a node", shouldSucceed: true, try: poseWithInvitation},
		}},
		{"an API key", apiKeys},
		{"the role Manager for a key ring", teamAttempts()},
		{"a blob of [GREP11](../use/grep11.md)", []attempt{
			{name: "a KeyOperator uses a stolen blob", shouldSucceed: true, try: inToken(kms.RoleKeyOperator, (*attackedToken).useBlob)},
			{name: "somebody uses a stolen blob beyond its attributes, and without an API key", try: inToken(kms.RoleKeyOperator, (*attackedToken).misuseBlob)},
		}},
		{"the role KeyOperator for a PKCS #11 token", []attempt{
			{name: "a KeyOperator uses a private key without the PIN, and guesses the PIN eleven times", try: inToken(kms.RoleKeyOperator, (*attackedToken).guessPIN)},
		}},
		{"the role KeystoreOperator", []attempt{
			{name: "a KeystoreOperator without a PIN sets that of the user, and uses a key", try: inToken(kms.RoleKeystoreOperator, (*attackedToken).takeOver)},
			{name: "a KeystoreOperator unlocks and deletes a token", shouldSucceed: true, try: inToken(kms.RoleKeystoreOperator, (*attackedToken).unlockAndDelete)},
		}},
		{"the key of a [KMIP](../use/kmip.md) client", kmipClientAttempts()},
		{"the role KmipAdapterManager", kmipManagerAttempts()},
		{"the role VaultAdministrator", []attempt{
			{name: "a vault administrator adds an own keystore, and gets a new key", shouldSucceed: true, try: inVault((*attackedVault).administratorGetsKey)},
			{name: "a vault administrator adds an own keystore alone, in spite of dual control", try: inVault((*attackedVault).administratorEvadesDualControl)},
		}},
		{"control of an external keystore", []attempt{
			{name: "a hostile keystore keeps a key that is to be destroyed", shouldSucceed: true, try: inVault((*attackedVault).keystoreKeepsKey)},
			{name: "a hostile keystore holds up the rotation of a key", shouldSucceed: true, try: inVault((*attackedVault).keystoreHoldsUpRotation)},
			{name: "a hostile keystore looks for another key of its vault", try: inVault((*attackedVault).keystoreLooksForOtherKey)},
		}},
		{"the cookie of somebody who has signed in to the web pages", cookieAttempts()},
		{"control of the OpenID provider, if people sign in with one", []attempt{
			{name: "somebody who controls the OpenID provider signs in under another name", shouldSucceed: true, try: useProvider},
		}},
		{"a backup, and the sealing key of the unit in it", []attempt{
			{name: "somebody opens a backup with the sealing key of the unit in it", shouldSucceed: true, try: openBackup},
		}},
		{"one node's process, or root on its machine", []attempt{
			{name: "root on a node opens a key with what is on its disk", shouldSucceed: true, try: rootOpensKey},
			{name: "root on a node changes other crypto units", try: rootChangesUnits},
			{name: "root on a node signs an order for an API key, and is no administrator", try: rootSubmitsOrder},
			{name: "root on a node proposes a feature level that no release knows", try: rootRaisesFeatureLevel},
			{name: "root on a node removes a sound member", try: rootRemovesMember},
			{name: "root on a node asks for a vote in the last possible term", try: rootExhaustsTerms},
			{name: "a node sends a workstation text that moves the cursor", try: hostileNode},
		}},
		{"one administrator, below the threshold", []attempt{
			{name: "one administrator of two makes an API key", try: oneAdministratorSigns("apikey-add", "--name", "forged", "--secret-out", "forged.key")},
			{name: "one administrator of two starts a rotation", try: oneAdministratorSigns("auto-mk-rotate", "--yes")},
			{name: "one administrator of two cancels a rotation", shouldSucceed: true, try: oneAdministratorCancels},
			{name: "an administrator has a name that moves the cursor", try: hostileName},
		}},
		{"a quorum of administrators", []attempt{
			{name: "two administrators of two make an API key and read a payload", shouldSucceed: true, try: quorumReadsPayload},
		}},
	}
}

// accessAttempts returns the attempts of all claims.
func accessAttempts() (all []attempt) {
	for _, c := range claims() {
		all = append(all, c.attempts...)
	}
	return all
}
