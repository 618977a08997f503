package admin

import (
	"fmt"
	"net/http"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/audit"
	"tumbler/cryptounit/order"
	"tumbler/fsm"
)

// errAuditUnavailable is the answer to a request that is rejected because the audit log cannot be
// written.
var errAuditUnavailable = &client.Error{Code: client.CodeNotReady, Message: "this node cannot write its audit log, so nothing was done",
	Hint: "use another node, or check the disk of this one and the directory audit on it: the node's log has the reason"}

// beginEntry begins the entry of a request in the audit log, and returns the request with this
// entry in its context. The answer to the client gets the correlation id of the entry.
func (s *Server) beginEntry(w http.ResponseWriter, r *http.Request) *http.Request {
	id := audit.CorrelationID(r.Header.Get("Correlation-Id"))
	w.Header().Set("Correlation-Id", id)
	entry := s.backend.Audit.Begin("administration", id, r.RemoteAddr)
	if caller := callerOf(r).identity; caller != (identity{}) {
		entry.Action = r.Method + " " + r.URL.Path
		entry.Caller, entry.Name, entry.Role = caller.String(), caller.name, string(caller.role)
		entry.Operator, entry.Certificate = caller.role == Operator, hexText(callerOf(r).key)
	}
	return r.WithContext(audit.WithCall(r.Context(), entry))
}

// startEntry adds what the request asks for to its entry in the audit log. in is the decoded body,
// or nil. If the request may change something, startEntry also writes the entry to the disk. If it
// returns an error, the audit log cannot be written, and the request must be rejected.
func startEntry(r *http.Request, in any) error {
	entry := audit.CallFromContext(r.Context())
	entry.Detail = auditDetail(entry, in)
	switch {
	case r.Method != http.MethodGet:
		return wrapAuditError(entry.Start())
	case servedWithoutEntry(r):
		return nil
	}
	return wrapAuditError(entry.Ready())
}

// servedWithoutEntry reports whether a request is answered even if the audit log cannot be written.
// Operators need the answer to find out why.
func servedWithoutEntry(r *http.Request) bool {
	path := strings.TrimPrefix(r.URL.Path, client.AdminPrefix)
	return r.Method == http.MethodGet && (path == "/status" || path == "/members")
}

func wrapAuditError(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w: %w", errAuditUnavailable, err)
}

// endEntry writes to the audit log that a request succeeded. out is the result. If endEntry returns
// an error, the client must get this error, and not the result.
func endEntry(r *http.Request, out any) error {
	entry := audit.CallFromContext(r.Context())
	if what := auditDetail(entry, out); what != "" {
		entry.Detail = strings.TrimPrefix(entry.Detail+"; "+what, "; ")
	}
	err := entry.End(audit.Done, "")
	switch {
	case err == nil || servedWithoutEntry(r):
		return nil
	case entry.IsChange():
		return fmt.Errorf("%w: the request succeeded, but then this node could not write its audit log: %w", ErrOutcomeUnknown, err)
	}
	return wrapAuditError(err)
}

// rejectEntry writes to the audit log that a request was rejected or failed.
func rejectEntry(r *http.Request, clientErr *client.Error) {
	outcome, entry := audit.Rejected, audit.CallFromContext(r.Context())
	if slices.Contains([]client.Code{client.CodeOutcomeUnknown, client.CodeInternal, client.CodeTimeout, codeClientClosedRequest}, clientErr.Code) ||
		clientErr.Code == client.CodeUnitUnreachable && entry.IsChange() { // the unit may have received the request
		outcome = audit.Failed
	}
	_ = entry.End(outcome, string(clientErr.Code)) // the log counts entries that it could not write
}

// auditDetail returns text for the audit log about the body of a request, or about an answer. The
// text contains no secret. The audit log shortens a long text, so auditDetail writes the roles of a
// new API key and the names of new administrators to other fields of entry, which are never
// shortened.
func auditDetail(entry *audit.Call, value any) string {
	switch v := value.(type) {
	case client.BootstrapResult:
		entry.Grants = []string{"Manager"}
		return "API key " + v.APIKey.ID
	case createTokenRequest:
		if v.Unit.Value == 0 {
			return "for any node"
		}
		return fmt.Sprintf("for node %d", v.Unit.Value)
	case client.CreatedToken:
		return "id " + v.ID
	case client.JoinRequest:
		return fmt.Sprintf("member %q", v.Address)
	case client.RemoveMemberRequest:
		return fmt.Sprintf("node %d", v.Number)
	case client.TransferLeaderRequest:
		return fmt.Sprintf("node %d", v.Number)
	case client.FinalizeUpgradeRequest:
		return fmt.Sprintf("feature level %d", v.Level)
	case client.SetSitePolicyRequest:
		return sitePolicyDetail(v)
	case client.SetThrottleRequest:
		text := ""
		if v.Paused != nil {
			text = fmt.Sprintf("paused %t", *v.Paused)
		}
		if v.KeysPerSecond != nil {
			text += fmt.Sprintf(" %d keys per second", *v.KeysPerSecond)
		}
		return strings.TrimSpace(text)
	case client.DismissRequest:
		return strings.TrimSpace(fmt.Sprintf("notifications up to %d %v", v.Through, v.Numbers))
	case client.SubmitOrderRequest:
		signed, err := order.DecodeSignedOrder(v.Order)
		if err != nil {
			return "an order that cannot be decoded"
		}
		what := fmt.Sprintf("order %v", signed.Digest())
		o, err := signed.Decode()
		switch {
		case err != nil:
		case o.Kind == order.GrantAPIKey:
			if key, err := fsm.GrantedAPIKey(o, 0); err == nil {
				for _, g := range key.Grants {
					entry.Grants = append(entry.Grants, g.Role)
				}
				return fmt.Sprintf("API key %v %q, %s", key.ID, key.Name, what)
			}
		case o.Kind == order.ChangeAdministrators:
			return recordAdministrators(entry, o.Subject.Administrators) + ", " + what
		}
		return what
	case client.ProposeRequest:
		return proposalDetail(entry, v.Messages)
	case client.SetAdministratorsRequest:
		return recordAdministrators(entry, v.Administrators)
	case client.ZeroizeRequest:
		if v.MasterKey != "" {
			return fmt.Sprintf("the master key %q may be lost", v.MasterKey)
		}
	case client.ZeroizeResult:
		return "previous identity " + v.PreviousIdentity
	case client.LoadPartRequest:
		return fmt.Sprintf("a key part of order %q", v.Order)
	case client.ApprovalRequest:
		signed, err := parseApproval(v.Approval)
		if err != nil {
			return "an approval that cannot be decoded"
		}
		return fmt.Sprintf("approval of %v", signed.approval.Step)
	case client.RevokeRequest:
		_, r, err := (&fsm.RevokeCertificate{Revocation: v.Revocation}).Decode()
		if err != nil {
			return "a revocation that cannot be decoded"
		}
		return fmt.Sprintf("certificate %v %q, signed by %v", r.Key, r.Owner, r.Authority)
	case client.TakeKeysRequest:
		if signed, err := order.DecodeSignedIntake(v.Intake); err == nil {
			return fmt.Sprintf("intake %v", signed.Digest())
		}
	case client.TakeoverRequest:
		return fmt.Sprintf("%s, dry run %t", auditDetail(entry, client.SubmitOrderRequest{Order: v.Order}), v.DryRun)
	case client.TakenKeys:
		return fmt.Sprintf("%d taken, %d not taken", len(v.Taken), len(v.NotTaken))
	case client.SubmittedOrder:
		return fmt.Sprintf("order %d, %s", v.Number, v.Kind)
	}
	return ""
}

// recordAdministrators adds the name of each administrator in a DER list to an entry, with the
// first 8 bytes of the key identifier in hex. It returns text with the thresholds.
func recordAdministrators(entry *audit.Call, der []byte) string {
	list, err := order.DecodeAdministrators(der)
	if err != nil {
		return "a list of administrators that cannot be decoded"
	}
	for _, a := range list.List {
		ski, err := a.SKI()
		if err != nil {
			return "an administrator whose key cannot be read"
		}
		entry.Administrators = append(entry.Administrators, fmt.Sprintf("%s %.16s", a.Name, ski))
	}
	return fmt.Sprintf("signature threshold %d, revocation threshold %d", list.SignatureThreshold, list.RevocationThreshold)
}
