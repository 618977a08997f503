package migrate

import (
	"context"
	"fmt"
	"slices"

	"tumbler/api/client"
	service "tumbler/kms"
)

// splitRegistrations removes and returns the registrations that do not fit into the call that
// copies a key. Those that prevent the deletion come first.
func splitRegistrations(k *client.OldKey) (further []client.OldRegistration) {
	if len(k.Registrations) > service.MaxRegistrations {
		rank := map[bool]int{true: 0, false: 1}
		slices.SortStableFunc(k.Registrations, func(a, b client.OldRegistration) int { return rank[a.PreventKeyDeletion] - rank[b.PreventKeyDeletion] })
		k.Registrations, further = k.Registrations[:service.MaxRegistrations], k.Registrations[service.MaxRegistrations:]
	}
	return further
}

// missingRegistrations returns those registrations that a key lacks here.
func (m *kmsMove) missingRegistrations(ctx context.Context, id string, theirs []client.OldRegistration) ([]client.OldRegistration, error) {
	if len(theirs) == 0 {
		return nil, nil
	}
	isHere := map[string]bool{}
	for r, err := range m.to.AllRegistrations(ctx, client.RegistrationOptions{Key: id, Limit: 1000}) {
		if err != nil {
			return nil, err
		}
		isHere[r.ResourceCRN] = true
	}
	return slices.DeleteFunc(slices.Clone(theirs), func(r client.OldRegistration) bool { return isHere[r.ResourceCRN] }), nil
}

// register adds the result of splitRegistrations to a copied key. Every run does that, since an
// earlier one may have been stopped halfway.
func (m *kmsMove) register(ctx context.Context, k *copiedKey, further []client.OldRegistration) error {
	note := func(format string, value any) {
		if text := fmt.Sprintf(format, value); !slices.Contains(k.Notes, text) {
			k.Notes = append(k.Notes, text)
		}
	}
	const tooMany, invalid = "With only %d of the registrations", "Without %s, which Tumbler does not accept"
	all := service.MaxRegistrations + len(further)
	if m.result.DryRun {
		if all > service.RegistrationLimit {
			note(tooMany, service.RegistrationLimit)
		}
		return nil
	}
	missing, err := m.missingRegistrations(ctx, k.ID, further)
	for i, r := range missing {
		err := m.to.CreateRegistration(ctx, k.ID, r.ResourceCRN, r.RegistrationSettings)
		if client.HasReason(err, "INVALID_FIELD_ERR") {
			if err = m.to.CreateRegistration(ctx, k.ID, r.ResourceCRN, client.RegistrationSettings{PreventKeyDeletion: r.PreventKeyDeletion}); err == nil {
				note(invalid, "the texts of a registration")
			}
		}
		switch {
		case client.HasReason(err, "INVALID_FIELD_ERR"):
			note(invalid, "a registration")
		case client.HasReason(err, "TOO_MANY_REGISTRATIONS_ERR"):
			note(tooMany, all-len(missing[i:]))
			return nil
		case err != nil && !client.HasReason(err, "REGISTRATION_NOT_UNIQUE_ERR"):
			return fmt.Errorf("the key is here, but lacks registrations: %w", err)
		}
	}
	return err
}
