package keys

import (
	"context"
	"crypto/fips140"
	"net/http"
	"strings"

	"tumbler/api/client"
	"tumbler/ep11"
	"tumbler/internal/api/tokenview"
	"tumbler/internal/service/route"
	"tumbler/kms"
)

// The policy of mechanisms is not among instance/policies, since IBM's clients do not know it.

func (s *server) getMechanisms(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	all, err := s.kms.InstancePolicies(ctx, r.Caller)
	if err != nil {
		return route.Response{}, err
	}
	choice := kms.MechanismsOf(all)
	policy, _ := choice.Policy() // a later release may have stored names that this one lacks
	allowed, refused := policy.Curves()
	out := client.MechanismPolicy{
		MechanismChoice: client.MechanismChoice(choice), FIPSOnly: fips140.Enforced(),
		Curves: append([]string{}, allowed...), RefusedCurves: append([]string{}, refused...),
	}
	if updated := all.Mechanisms.Updated; updated.At != 0 {
		out.UpdatedAt, out.UpdatedBy = updated.At.Time(), updated.By
	}
	for _, m := range ep11.Mechanisms(policy) {
		out.Mechanisms = append(out.Mechanisms, client.AllowedMechanism(m))
	}
	return route.Response{Status: http.StatusOK, Body: out}, nil
}

func (s *server) setMechanisms(ctx context.Context, r route.Request, in client.MechanismChoice) (route.Response, error) {
	return noContent(s.kms.SetMechanisms(ctx, r.Caller, kms.MechanismChoice(in)))
}

func (s *server) checkMechanisms(ctx context.Context, r route.Request, _ route.Empty) (route.Response, error) {
	query := r.Query.Values
	names := func(parameter string) []string {
		if !query.Has(parameter) {
			return nil
		}
		return strings.Split(query.Get(parameter), ",")
	}
	choice := kms.MechanismChoice{Profile: query.Get("profile"), Add: names("add"), Remove: names("remove")}
	report, err := s.ep11.CheckPolicy(ctx, r.Caller, choice)
	out := client.MechanismReport{
		Policy: client.MechanismChoice(choice), Keys: []client.StoppedKey{}, Calls: []client.AffectedCalls{},
		TotalKeys: report.TotalKeys, UnreadObjects: report.UnreadObjects, TotalCalls: report.TotalCalls,
		NewKeys: report.NewKeys, NewCalls: report.NewCalls,
	}
	for _, key := range report.Keys {
		object := tokenview.Page(ep11.Token{}, ep11.Page{Objects: []ep11.Object{key.Object}}).Objects[0]
		out.Keys = append(out.Keys, client.StoppedKey{PKCS11Object: object, Token: key.Token, Effect: key.Effect, New: key.New})
	}
	for _, calls := range report.Calls {
		out.Calls = append(out.Calls, client.AffectedCalls(calls))
	}
	for _, node := range report.Nodes {
		asked := client.AskedNode{Number: node.Node, Since: node.Since}
		if node.Err != nil {
			asked.Error = node.Err.Error()
		}
		out.Nodes = append(out.Nodes, asked)
	}
	return route.Response{Status: http.StatusOK, Body: out}, err
}
