package kms

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/cli/command"
	service "tumbler/kms"
)

// shownKey is the result of `tumbler kms key show`.
type shownKey struct {
	client.Key
	Registrations []client.Registration `json:"registrations,omitempty"` // the first 200
}

func showKey(ctx context.Context, i *command.Invocation) error {
	k, err := useKey(ctx, i, func(kms *client.KMS, key string) (k shownKey, err error) {
		if k.Key, err = kms.Metadata(ctx, key); err == nil && !k.Extractable && k.State != client.KeyDestroyed {
			k.Registrations, _, err = kms.Registrations(ctx, client.RegistrationOptions{Key: k.ID})
		}
		if k.RegistrationCount == 0 { // a node of an earlier release sends no counts
			for _, r := range k.Registrations {
				if k.RegistrationCount++; r.PreventKeyDeletion {
					k.PreventingRegistrations++
				}
			}
		}
		return k, err
	})
	if err != nil {
		return err
	}
	return i.PrintResult(k, func(w io.Writer) {
		aliases, created, deleted := command.DashIfEmpty(strings.Join(k.Aliases, ", ")), "", ""
		kind, restorable := keyType(k.Key), ""
		switchedOff := ""
		if k.MinVersion > 1 {
			switchedOff = fmt.Sprintf("versions below %d", k.MinVersion)
		}
		if k.Imported {
			kind += ", imported"
		}
		if k.CopiedFrom != "" {
			kind += ", copied from " + k.CopiedFrom
		}
		if k.RestoreExpirationDate != nil {
			restorable = formatDate(k.RestoreExpirationDate)
		}
		if k.CreationDate != nil {
			created = command.FormatTime(*k.CreationDate) + " by " + command.DashIfEmpty(k.CreatedBy)
		}
		if k.DeletionDate != nil {
			deleted = command.FormatTime(*k.DeletionDate)
		}
		if k.State == client.KeyDestroyed && len(k.Aliases) > 0 {
			aliases += " (free since the deletion)"
		}
		printFields(w, slices.Concat([]string{
			"ID", k.ID,
			"Name", k.Name,
			"Type", kind,
			"State", keyState(k.State),
			"Description", command.DashIfEmpty(k.Description),
			"Aliases", aliases,
			"Key ring", command.DashIfEmpty(k.KeyRingID),
			"Version", versionID(k.KeyVersion),
			"Switched off", switchedOff,
			"Created", created,
			"Deleted", deleted,
			"Restorable until", restorable,
		}, transitFields(k.Transit), policyFields(k.Key), []string{"Registrations", countRegistrations(k.Key)})...)
	})
}

// countRegistrations returns text such as "3 (1 prevents deletion)", or "" for none.
func countRegistrations(k client.Key) string {
	switch {
	case k.RegistrationCount == 0 || k.State == client.KeyDestroyed:
		return ""
	case k.PreventingRegistrations == 0:
		return fmt.Sprint(k.RegistrationCount)
	case k.PreventingRegistrations == 1:
		return fmt.Sprintf("%d (1 prevents deletion)", k.RegistrationCount)
	}
	return fmt.Sprintf("%d (%d prevent deletion)", k.RegistrationCount, k.PreventingRegistrations)
}

// printFields is command.PrintFields, but a long value continues on the next line.
func printFields(w io.Writer, pairs ...string) {
	for pair := range slices.Chunk(pairs, 2) {
		if pair[1] != "" {
			command.PrintWrapped(w, fmt.Sprintf("  %-19s ", pair[0]+":"), command.Sprintf("%s", pair[1]))
		}
	}
}

func keyType(k client.Key) string {
	if k.Extractable {
		return "standard"
	}
	if slices.Contains(service.SigningAlgorithms(), k.AlgorithmType) {
		return "signing (" + k.AlgorithmType + ")"
	}
	if k.AlgorithmType != "" && k.AlgorithmType != "AES" {
		return "transit (" + k.AlgorithmType + ")"
	}
	return "root"
}

func keyState(state int) string {
	names := map[int]string{client.KeyPreActive: "pre-active", client.KeyActive: "active", client.KeySuspended: "suspended", client.KeyDeactivated: "deactivated", client.KeyDestroyed: "destroyed"}
	return cmp.Or(names[state], fmt.Sprint(state))
}

// keyRemarks returns how a key differs from one in the key ring "default" that has no policies.
func keyRemarks(k client.Key) (remarks []string) {
	if k.KeyRingID != "" && k.KeyRingID != client.DefaultKeyRing {
		remarks = append(remarks, "Key ring: "+k.KeyRingID)
	}
	for pair := range slices.Chunk(policyFields(k), 2) {
		if !slices.Contains([]string{"", off, "no"}, pair[1]) {
			remarks = append(remarks, pair[0]+": "+pair[1])
		}
	}
	return remarks
}
