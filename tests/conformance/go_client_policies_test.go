package conformance_test

import (
	"strings"

	kp "github.com/IBM/keyprotect-go-client"
	"github.com/stretchr/testify/require"
)

var (
	monthly  = kp.Policy{Rotation: &kp.Rotation{Enabled: new(true), Interval: 1}}
	dualAuth = kp.Policy{DualAuth: &kp.DualAuth{Enabled: new(true)}}

	pausedRotation = &kp.Rotation{Enabled: new(false), Interval: 7}
)

// keyWithPolicies returns a key with dual authorization and pausedRotation.
func (e *env) keyWithPolicies() string {
	id := e.dualAuthKey()
	must(e.kp.SetRotationPolicy(e.ctx, id, pausedRotation.Interval, false))
	return id
}

// areBothPolicies fails unless these are the policies of keyWithPolicies.
func (e *env) areBothPolicies(policies []kp.Policy) {
	e.Helper()
	var got []kp.Policy
	for _, p := range policies {
		got = append(got, kp.Policy{Rotation: p.Rotation, DualAuth: p.DualAuth})
	}
	require.ElementsMatch(e, []kp.Policy{dualAuth, {Rotation: pausedRotation}}, got)
}

var keyPolicyMethods = methods{
	"GetPolicies": func(e *env) {
		require.Empty(e, must(e.kp.GetPolicies(e.ctx, e.rootKey())))
		e.areBothPolicies(must(e.kp.GetPolicies(e.ctx, e.keyWithPolicies())))
	},
	"GetPolicy": func(e *env) { e.equal(must(e.kp.GetPolicy(e.ctx, e.dualAuthKey())).DualAuth, dualAuth.DualAuth) },
	"GetRotationPolicy": func(e *env) {
		e.equal(must(e.kp.GetRotationPolicy(e.ctx, e.keyWithPolicies())).Rotation, pausedRotation)
	},
	"GetDualAuthDeletePolicy": func(e *env) {
		e.equal(must(e.kp.GetDualAuthDeletePolicy(e.ctx, e.keyWithPolicies())).DualAuth, dualAuth.DualAuth)
	},
	"SetPolicy": func(e *env) {
		id := e.rootKey()
		e.equal(must(e.kp.SetPolicy(e.ctx, id, kp.ReturnMinimal, 1)).Rotation, monthly.Rotation)
		e.rotatesItself(id)
	},
	"SetPolicies": func(e *env) {
		id := e.rootKey()
		e.equal(len(must(e.kp.SetPolicies(e.ctx, id, true, 1, true, true))), 2)
		e.rotatesItself(id)
		e.needsTwo(id)
	},
	"SetRotationPolicy": func(e *env) {
		id := e.rootKey()
		e.rejected(errorOf(e.kp.SetRotationPolicy(e.ctx, id, 13)), "INVALID_FIELD_ERR")
		e.equal(must(e.kp.SetRotationPolicy(e.ctx, id, 1)).Rotation, monthly.Rotation)
		e.rotatesItself(id)
	},
	"EnableRotationPolicy": func(e *env) {
		id := e.rootKey()
		must(e.kp.SetRotationPolicy(e.ctx, id, 1, false))
		e.equal(must(e.kp.EnableRotationPolicy(e.ctx, id)).Rotation, monthly.Rotation)
		e.rotatesItself(id)
	},
	"DisableRotationPolicy": func(e *env) {
		id := e.rootKey()
		must(e.kp.SetRotationPolicy(e.ctx, id, 1))
		e.equal(must(e.kp.DisableRotationPolicy(e.ctx, id)).Rotation, &kp.Rotation{Enabled: new(false), Interval: 1})
		last := e.version(id)
		// When the schedule has rotated a newer key, this one would have been due too.
		e.rotatesItself(must(e.kp.CreateRootKeyWithPolicyOverrides(e.ctx, e.keyName(), nil, nil, monthly)).ID)
		e.equal(e.version(id), last)
	},
	"SetDualAuthDeletePolicy": func(e *env) {
		id := e.dualAuthKey()
		e.rejected(errorOf(e.kp.SetDualAuthDeletePolicy(e.ctx, id, false)), wrongState)
		e.needsTwo(id)
	},
	"InitiateDualAuthDelete": func(e *env) {
		e.rejected(e.kp.InitiateDualAuthDelete(e.ctx, e.rootKey()), "NOT_DUAL_AUTH_ERR")
		e.needsTwo(e.dualAuthKey())
	},
	"CancelDualAuthDelete": func(e *env) { e.withdraws(func(id string) { e.ok(e.kp.CancelDualAuthDelete(e.ctx, id)) }) },
}

var onlyThisAddress = kp.IPAddresses{"127.0.0.1/32"}

// isPolicy fails unless a policy of the instance has this type, is enabled, and has these
// attributes.
func (e *env) isPolicy(policy *kp.InstancePolicy, policyType string, attributes *kp.Attributes) {
	e.Helper()
	e.equal(policy.PolicyType, policyType)
	e.equal(policy.PolicyData, kp.PolicyData{Enabled: new(true), Attributes: attributes})
}

// instanceMethods change the instance, so their checks run alone.
var instanceMethods = methods{
	"CreateImportToken": func(e *env) {
		old := e.transportKey()
		token := must(e.kp.CreateImportToken(e.ctx, tokenSeconds, tokenRetrievals))
		e.equal([]int{int(token.ExpirationDate.Sub(*token.CreationDate).Seconds()), token.RemainingRetrievals}, []int{tokenSeconds, tokenRetrievals})
		e.rejected(errorOf(e.importSealed(seal(old))), "INCORRECT_NONCE_ERR")
		e.importsWith(e.transportKey())
	},
	"SetDualAuthInstancePolicy": func(e *env) {
		older := e.rootKey()
		e.ok(e.kp.SetDualAuthInstancePolicy(e.ctx, true))
		e.needsTwo(e.rootKey())
		e.ok(e.deleteKey(older))
	},
	"SetRotationInstancePolicy": func(e *env) {
		e.ok(e.kp.SetRotationInstancePolicy(e.ctx, true, new(1)))
		e.rotatesItself(e.rootKey())
	},
	"SetAllowedIPInstancePolicy": func(e *env) {
		e.rejected(e.kp.SetAllowedIPInstancePolicy(e.ctx, true, []string{"192.0.2.0/24"}), "POLICY_EXCLUDES_CALLER_ERR")
		e.refusesOthers(func() { e.ok(e.kp.SetAllowedIPInstancePolicy(e.ctx, true, onlyThisAddress)) })
	},
	"SetAllowedNetworkInstancePolicy": func(e *env) {
		e.refusesOthers(func() { e.ok(e.kp.SetAllowedNetworkInstancePolicy(e.ctx, true, "private-only")) })
	},
	"SetMetricsInstancePolicy": func(e *env) {
		ring := e.useRing()
		counted := func() bool {
			e.ok(e.wrapData(e.rootKey())())
			return strings.Contains(e.cluster.Metrics(e.node), `key_ring="`+ring+`"`)
		}
		e.equal(counted(), false)
		e.ok(e.kp.SetMetricsInstancePolicy(e.ctx, true))
		e.equal(counted(), true)
	},
	"SetKeyCreateImportAccessInstancePolicy": func(e *env) {
		// Each attribute forbids one of these calls, and no other.
		calls := map[string]func() (*kp.Key, error){
			kp.CreateRootKey:     func() (*kp.Key, error) { return e.kp.CreateRootKey(e.ctx, e.keyName(), nil) },
			kp.CreateStandardKey: func() (*kp.Key, error) { return e.kp.CreateStandardKey(e.ctx, e.keyName(), nil) },
			kp.ImportRootKey:     func() (*kp.Key, error) { return e.importSealed(sealed{payload: newMaterial()}) },
			kp.ImportStandardKey: func() (*kp.Key, error) { return e.kp.CreateImportedStandardKey(e.ctx, e.keyName(), nil, newMaterial()) },
		}
		imported := e.importedKey(newMaterial())
		for forbidden := range calls {
			e.ok(e.kp.SetKeyCreateImportAccessInstancePolicy(e.ctx, true, map[string]bool{forbidden: false}))
			for name, call := range calls {
				if name == forbidden {
					e.rejected(errorOf(call()), notPermitted)
				} else {
					must(call())
				}
			}
		}
		e.ok(e.kp.SetKeyCreateImportAccessInstancePolicy(e.ctx, true, map[string]bool{kp.EnforceToken: true}))
		e.rejected(errorOf(calls[kp.ImportRootKey]()), notPermitted)
		e.rejected(e.kp.Rotate(e.ctx, imported, newMaterial()), notPermitted)
		e.importsWith(e.transportKey())
	},
	"SetInstancePolicies": func(e *env) {
		e.ok(e.kp.SetInstancePolicies(e.ctx, kp.MultiplePolicies{
			DualAuthDelete: &kp.BasicPolicyData{Enabled: true},
			KeyCreateImportAccess: &kp.KeyCreateImportAccessInstancePolicy{
				Enabled: true, Attributes: &kp.KeyCreateImportAccessInstancePolicyAttributes{CreateStandardKey: new(false)},
			},
		}))
		e.rejected(errorOf(e.kp.CreateStandardKey(e.ctx, e.keyName(), nil)), notPermitted)
		e.needsTwo(e.rootKey())
	},
	"GetInstancePolicies": func(e *env) {
		e.resetPolicies()
		e.ok(e.kp.SetMetricsInstancePolicy(e.ctx, true))
		enabled := map[string]bool{}
		for _, policy := range must(e.kp.GetInstancePolicies(e.ctx)) {
			enabled[policy.PolicyType] = *policy.PolicyData.Enabled
		}
		e.equal(enabled, map[string]bool{
			kp.Metrics: true, kp.DualAuthDelete: false, kp.RotationPolicy: false, kp.AllowedIP: false, kp.AllowedNetwork: false, kp.KeyCreateImportAccess: false,
		})
	},
	"GetDualAuthInstancePolicy": func(e *env) {
		e.ok(e.kp.SetDualAuthInstancePolicy(e.ctx, true))
		e.isPolicy(must(e.kp.GetDualAuthInstancePolicy(e.ctx)), kp.DualAuthDelete, nil)
	},
	"GetMetricsInstancePolicy": func(e *env) {
		e.ok(e.kp.SetMetricsInstancePolicy(e.ctx, true))
		e.isPolicy(must(e.kp.GetMetricsInstancePolicy(e.ctx)), kp.Metrics, nil)
	},
	"GetRotationInstancePolicy": func(e *env) {
		e.ok(e.kp.SetRotationInstancePolicy(e.ctx, true, new(9)))
		e.isPolicy(must(e.kp.GetRotationInstancePolicy(e.ctx)), kp.RotationPolicy, &kp.Attributes{IntervalMonth: new(9)})
	},
	"GetAllowedIPInstancePolicy": func(e *env) {
		e.ok(e.kp.SetAllowedIPInstancePolicy(e.ctx, true, onlyThisAddress))
		e.isPolicy(must(e.kp.GetAllowedIPInstancePolicy(e.ctx)), kp.AllowedIP, &kp.Attributes{AllowedIP: &onlyThisAddress})
	},
	"GetAllowedNetworkInstancePolicy": func(e *env) {
		e.ok(e.kp.SetAllowedNetworkInstancePolicy(e.ctx, true, "private-only"))
		e.isPolicy(must(e.kp.GetAllowedNetworkInstancePolicy(e.ctx)), kp.AllowedNetwork, &kp.Attributes{AllowedNetwork: new("private-only")})
	},
	"GetKeyCreateImportAccessInstancePolicy": func(e *env) {
		e.ok(e.kp.SetKeyCreateImportAccessInstancePolicy(e.ctx, true, map[string]bool{kp.ImportStandardKey: false}))
		e.isPolicy(must(e.kp.GetKeyCreateImportAccessInstancePolicy(e.ctx)), kp.KeyCreateImportAccess, &kp.Attributes{
			CreateRootKey: new(true), CreateStandardKey: new(true), ImportRootKey: new(true), ImportStandardKey: new(false), EnforceToken: new(false),
		})
	},
	"GetAllowedIPPrivateNetworkPort": func(e *env) {
		require.ErrorContains(e, errorOf(e.kp.GetAllowedIPPrivateNetworkPort(e.ctx)), "no port number available")
		e.ok(e.kp.SetAllowedIPInstancePolicy(e.ctx, true, onlyThisAddress))
		e.equal(must(e.kp.GetAllowedIPPrivateNetworkPort(e.ctx)), e.cluster.Node(e.node).Port)
	},
}
