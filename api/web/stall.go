package web

import (
	"fmt"
	"slices"

	"tumbler/api/client"
	"tumbler/api/web/theme"
)

// describeStall describes an open order that is stalled. out says what applications can do.
func describeStall(o client.Overview, out heading) (heading, *theme.Commands) {
	r, stall := *o.Rotation, o.Rotation.Stall
	run := func(where, heading, text, command string) *theme.Commands {
		item := theme.Command{Heading: heading, Text: text, Command: command}
		return &theme.Commands{Where: where, Items: []theme.Command{item}}
	}
	const asOperator = "Run this with the certificate of an operator"
	out.Headline = "The rotation is waiting for " + stall.WaitsFor
	switch stall.Cause {
	case client.StallBlocked:
		return describeBlocked(o, r)
	case client.StallUnitDown:
		return describeAwaitedUnits(o, r, out)
	case client.StallActivation:
		return describeRewrapped(r, out), nil
	case client.StallPaused:
		return out, run(asOperator, "Continue the rotation",
			fmt.Sprintf("%d%% of the keys are done.", int(r.Keys.Percent)), "tumbler tke rotation resume")
	case client.StallKeyParts:
		out.Headline = "The crypto units are waiting for the parts of the new master key"
		return out, run("On the workstations of the custodians", "Load the parts",
			"Each custodian brings one.", "tumbler tke app")
	case client.StallSignatures:
		out.Headline = "The new master key is waiting for the administrators’ approval"
		if !slices.ContainsFunc(r.Units, r.Awaits) {
			return out, run(onWorkstation, "Make the committed key the current one",
				"One administrator signs.", "tumbler tke app")
		}
		return out, run(onWorkstation, "Compare the verification pattern, and commit the key",
			signers(o)+".", "tumbler tke app")
	case client.StallDisk:
		if len(o.Service.BlockedOperations) == 0 {
			out.Text = "Applications can use their keys. New keys may be rejected until there is space."
		}
		return out, run(asOperator, "See how much space is free", stall.Advice+".", "tumbler cluster members")
	}
	return out, run(asOperator, "Check the nodes", stall.Advice+".", "tumbler cluster status")
}

// describeAwaitedUnits describes an order that waits for crypto units that are down.
func describeAwaitedUnits(o client.Overview, r client.RotationStatus, out heading) (heading, *theme.Commands) {
	down := r.Stall.Units
	waits := fmt.Sprintf(" is waiting for crypto %s, which %s down", theme.UnitNames(down), isOrAre(down))
	commands := &theme.Commands{Where: "Every crypto unit must confirm this step", Items: startCommands(o, down, "")}
	if r.State == client.StateActivating || r.State == client.StateCancelling {
		out.Headline = "The end of the rotation" + waits
		commands.Items = startCommands(o, down, " Otherwise the rotation ends without it after `timeouts.fence`.")
		return out, commands
	}
	out.Headline = "The new master key" + waits
	commands.Items = append(commands.Items, theme.Command{
		Heading: "Or cancel the rotation, if a machine is lost", Command: "tumbler tke rotation cancel",
		Text: onWorkstation + ". No key changes. One administrator signs."})
	return out, commands
}

// describeRewrapped describes a rotation that waits for the approval of its activation.
func describeRewrapped(r client.RotationStatus, out heading) heading {
	done := "All keys are rewrapped and verified. "
	if r.Keys.Quarantined > 0 {
		done = "All keys but the excluded ones are rewrapped and verified. "
	}
	out.Text = done + out.Text
	if down := unitsDown(r); len(down) > 0 {
		out.Text += fmt.Sprintf(" Crypto %s %s down.", theme.UnitNames(down), isOrAre(down))
	}
	out.Dialogs = slices.Insert(out.Dialogs, 0, theme.Dialog{
		ID: "activate", Button: "Activate master key…", Main: true, Title: "Activate the new master key",
		Text:    onWorkstation + ". One administrator signs it there. All crypto units then use the new master key.",
		Command: "tumbler tke rotation activate"})
	return out
}

func describeBlocked(o client.Overview, r client.RotationStatus) (heading, *theme.Commands) {
	n := uint64(len(r.SuspectBlobs))
	these := "this key"
	if n > 1 {
		these = "these keys"
	}
	out := heading{Headline: "The rotation is blocked: " + theme.Words(n, "key") + " cannot be decrypted", Text: "The current master key stays in use, and every other key works."}
	if o.Sites.RefusesChanges() {
		out.Text += " " + serviceText(o, r)
	} else if slices.Contains(o.Service.BlockedOperations, "create") {
		out.Text += " Applications cannot create or rotate keys, or use GREP11 and PKCS #11, until you decide."
	}
	commands := &theme.Commands{Where: "Run one of these on an administrator’s workstation", Items: []theme.Command{
		{Heading: "Continue without " + these, Text: "Tumbler puts the key material in quarantine, and deletes nothing. Whoever imported it can import it again. " + signers(o) + ".",
			Command: "tumbler tke rotation quarantine"},
		{Heading: "Or cancel the rotation", Text: "No key changes. One administrator signs.", Command: "tumbler tke rotation cancel"},
	}}
	commands.Items = append(startCommands(o, unitsDown(r),
		" It may still be able to decrypt the key. The rotation then continues automatically."), commands.Items...)
	return out, commands
}
