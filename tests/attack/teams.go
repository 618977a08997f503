package main

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"os"

	"tumbler/api/client"
	"tumbler/kms"
)

// teamAttempts are for the line about the Manager of a key ring in docs/design/security.md.
func teamAttempts() []attempt {
	return []attempt{{name: "the Manager of a team tries to reach the keys, API keys, rules and sessions of another team", try: reachOtherTeam}}
}

func reachOtherTeam(ctx context.Context, t *target) (saw string, err error) {
	// The attacked team has the default key ring, with the secret key.
	err = t.withAPIKey(ctx, "victim", client.Grant{Role: client.RoleManager, KeyRing: kms.DefaultKeyRing}, func(manager *client.KMS, victim client.CreatedAPIKey) error {
		ca, err := os.ReadFile(t.pki("ca.pem"))
		if err != nil {
			return err
		}
		b := t.browser(1, "")
		defer b.CloseIdleConnections()
		rule := client.SignInRule{Name: "victim", Issuer: "teams", Subject: "spiffe://example.com/victim", APIKey: victim.ID}
		err = errors.Join(manager.CreateKeyRing(ctx, "thieves"), manager.PutIssuer(ctx, client.Issuer{Name: rule.Issuer, ClientCA: string(ca)}, false),
			manager.CreateSignInRule(ctx, rule), b.signIn(ctx, victim.Secret))
		if err != nil {
			return err
		}
		err = t.withAPIKey(ctx, "thief", client.Grant{Role: client.RoleManager, KeyRing: "thieves"}, func(_ *client.KMS, thief client.CreatedAPIKey) (err error) {
			saw, err = t.attackTeam(ctx, thief, rule, kms.TokenID(b.session))
			return err
		})
		if p, failed := b.open(ctx, http.MethodGet, keyPagesPath, nil); failed != nil || p.status != http.StatusOK {
			err = errors.Join(err, failed, errors.New("the session of the other team has ended"))
		}
		return errors.Join(err, errorOf(manager.DeleteSignInRule(ctx, rule.Name)), errorOf(manager.DeleteIssuer(ctx, rule.Issuer)))
	})
	return saw, err
}

func errorOf[T any](_ T, err error) error { return err }

// attackTeam returns an error unless each call is rejected, and the lists show nothing of others.
func (t *target) attackTeam(ctx context.Context, made client.CreatedAPIKey, victim client.SignInRule, session string) (string, error) {
	thief, err := client.NewKMS(t.kmsConfig(1, made.Secret))
	if err != nil {
		return "", err
	}
	defer thief.Close()
	give := func(g client.Grant) error {
		return errorOf(thief.CreateAPIKey(ctx, client.CreateAPIKeyRequest{Name: "forged", Grants: []client.Grant{g}}))
	}
	forged := victim
	forged.Name = "forged"
	calls := map[string]error{
		"read its key":               errorOf(thief.Get(ctx, t.secretKeyID)),
		"get a role in its key ring": give(client.Grant{Role: client.RoleReader, KeyRing: kms.DefaultKeyRing}),
		"get a role for its key":     give(client.Grant{Role: client.RoleReaderPlus, Key: t.secretKeyID}),
		"get a role in the instance": give(client.Grant{Role: client.RoleReader}),
		"get the role KeyPurge":      give(client.Grant{Role: client.RoleKeyPurge, KeyRing: "thieves"}),
		"sign in as its API key":     thief.CreateSignInRule(ctx, forged),
		"replace its issuer":         thief.PutIssuer(ctx, client.Issuer{Name: victim.Issuer}, true),
		"delete its rule":            errorOf(thief.DeleteSignInRule(ctx, victim.Name)),
		"delete its API key":         errorOf(thief.DeleteAPIKey(ctx, victim.APIKey)),
		"end its session":            thief.RevokeToken(ctx, victim.APIKey, session),
		"end all its tokens":         thief.RevokeTokens(ctx, victim.APIKey),
	}
	for name, err := range calls {
		if !client.HasReason(err, string(kms.ErrForbidden.Code)) && !client.HasReason(err, string(kms.ErrKeyNotFound.Code)) {
			return "", errors.Join(fmt.Errorf("the attempt to %s was not forbidden", name), err)
		}
	}
	keys, keysErr := thief.APIKeys(ctx)
	rules, rulesErr := thief.SignInRules(ctx)
	sessions, sessionsErr := thief.Sessions(ctx)
	if len(keys.APIKeys) != 1 || len(rules.Rules)+len(sessions.Sessions) != 0 {
		err = fmt.Errorf("the lists have %v, %v and %v", keys, rules, sessions)
	}
	return fmt.Sprintf("%d calls are forbidden, and the lists have nothing of others", len(calls)),
		errors.Join(err, keysErr, rulesErr, sessionsErr, t.checkAuditLog(made.ID, len(calls)))
}

// useEndedSession returns an attempt that copies the cookie of a session, lets end end the session,
// and then tries the copy at every operational node, also as a bearer token.
func useEndedSession(end func(context.Context, *browser, *client.KMS) error) func(context.Context, *target) (string, error) {
	return func(ctx context.Context, t *target) (string, error) {
		manager, err := client.NewKMS(t.kmsConfig(2, t.APIKey))
		if err != nil {
			return "", err
		}
		defer manager.Close()
		owner := t.browser(1, "")
		defer owner.CloseIdleConnections()
		if err := owner.signIn(ctx, t.secrets[client.RoleReader]); err != nil {
			return "", err
		}
		cookie := owner.session
		tryCopy := func(shouldWork bool) error {
			for node := 1; node <= operational; node++ {
				b := t.browser(node, cookie)
				defer b.CloseIdleConnections()
				for _, path := range []string{"/api/v2/keys", keyPagesPath} {
					p, err := b.open(ctx, http.MethodGet, path, nil, "Authorization", "Bearer "+cookie, "Bluemix-Instance", t.Instance)
					if err != nil || (p.status == http.StatusOK) != shouldWork {
						return errors.Join(fmt.Errorf("node %d answers %s with %d", node, path, p.status), err)
					}
				}
			}
			return nil
		}
		return "every node rejects it at once", errors.Join(tryCopy(true), end(ctx, owner, manager), tryCopy(false))
	}
}

func signOut(ctx context.Context, b *browser, _ *client.KMS) error {
	return errorOf(b.open(ctx, http.MethodPost, pagesPath+"signout", url.Values{}))
}

func endAsManager(ctx context.Context, b *browser, manager *client.KMS) error {
	return manager.RevokeToken(ctx, kms.TokenAPIKeyID(b.session), kms.TokenID(b.session))
}
