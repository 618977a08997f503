package auto

import (
	"fmt"
	"slices"
	"strconv"
	"strings"

	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/tke/signing"
	"tumbler/cli/tke/signrequest"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/order"
)

// initPlan is the thresholds and administrators that `auto-init` sets.
type initPlan struct {
	signatureThreshold, revocationThreshold int
	keys                                    []signing.SignatureKey // one for each administrator
}

// flagAllMustSign answers a question that --yes does not answer, so that a script cannot accept
// this risk by accident.
const flagAllMustSign = "all-administrators-must-sign"

// askThresholds returns a plan without keys, and the number of administrators. It asks for that
// number too if count is 0.
func askThresholds(c *ceremony.Ceremony, count int) (plan initPlan, _ int, err error) {
	if plan.signatureThreshold, err = askCount(c, "signature-threshold", "Enter the signature threshold value (1 to 8, at least 2 for dual control):"); err != nil {
		return plan, 0, err
	}
	if plan.revocationThreshold, err = askCount(c, "revocation-threshold", "Enter the revocation signature threshold value (1 to 8, at least 2 for dual control):"); err != nil {
		return plan, 0, err
	}
	if count == 0 {
		if count, err = askCount(c, "administrators", "Enter the number of administrators to install (1 to 8):"); err != nil {
			return plan, 0, err
		}
	}
	if threshold := max(plan.signatureThreshold, plan.revocationThreshold); count < threshold {
		return plan, 0, c.UsageErrorf("%s cannot give %d signatures: lower the threshold, or install more administrators", command.Plural(count, "administrator"), threshold)
	}
	if signrequest.AllMustSign(count, uint32(plan.signatureThreshold)) {
		signrequest.WarnAllMustSign(c.HumanOutput())
		if err := c.ConfirmWithFlag(flagAllMustSign, "Do you want only %s?", command.Plural(count, "administrator")); err != nil {
			return plan, 0, err
		}
	}
	return plan, count, nil
}

// planInit reads the thresholds and administrators from the flags, or asks for them. It creates
// signature keys that are missing, after all other questions. configured is a crypto unit that
// already has administrators, or nil. The plan must match them.
func planInit(c *ceremony.Ceremony, configured *ceremony.Unit) (initPlan, error) {
	plan, count, err := askThresholds(c, 0)
	if err != nil {
		return plan, err
	}
	store, err := c.KeyStore()
	if err != nil {
		return plan, err
	}
	existing, err := store.List()
	if err != nil {
		return plan, err
	}
	choices, err := chooseKeys(c, existing, count, configured)
	if err != nil {
		return plan, err
	}
	if err := checkNames(c, choices); err != nil {
		return plan, err
	}
	needsNew := slices.ContainsFunc(choices, keyChoice.isNew)
	if configured != nil && (needsNew || count != len(configured.Administrators.List) || plan.signatureThreshold != int(configured.Administrators.SignatureThreshold) ||
		plan.revocationThreshold != int(configured.Administrators.RevocationThreshold)) {
		return plan, mismatchError(configured, existing)
	}
	if needsNew {
		if err := c.RequireKeyFiles(); err != nil {
			return plan, err
		}
	}
	if !slices.ContainsFunc(choices, func(k keyChoice) bool { return !k.isNew() }) { // no password file is needed for existing keys
		if err := c.CheckExclusive(command.FlagGeneratePassword, "password-file"); err != nil {
			return plan, err
		}
	}
	for index := range choices {
		key, err := openChoice(c, choices, index)
		if err != nil {
			return plan, err
		}
		if configured != nil && findAdministrator(configured, key.Info()) < 0 {
			return plan, mismatchError(configured, existing)
		}
		plan.keys = append(plan.keys, key)
	}
	// The administrators are always in the same order, so that a second run with the same keys
	// makes the same list.
	slices.SortFunc(plan.keys, func(a, b signing.SignatureKey) int {
		if configured != nil {
			return findAdministrator(configured, a.Info()) - findAdministrator(configured, b.Info())
		}
		return a.Info().KeyNum - b.Info().KeyNum
	})
	keyNums := make([]int, len(plan.keys))
	for n, k := range plan.keys {
		keyNums[n] = k.Info().KeyNum
	}
	return plan, store.Select(keyNums)
}

// administrators returns the list for the crypto units.
func (p initPlan) administrators() (*order.Administrators, error) {
	list := &order.Administrators{SignatureThreshold: uint32(p.signatureThreshold), RevocationThreshold: uint32(p.revocationThreshold)}
	for _, key := range p.keys {
		list.List = append(list.List, key.Info().Administrator())
	}
	return list, list.Check()
}

func askCount(c *ceremony.Ceremony, flag, prompt string) (int, error) {
	answer, err := c.Ask(flag, "", prompt)
	if err != nil {
		return 0, err
	}
	n, err := strconv.Atoi(answer)
	if err != nil || n < 1 || n > order.MaxAdministrators {
		return 0, c.UsageErrorf("--%s %s is not a number from 1 to %d", flag, answer, order.MaxAdministrators)
	}
	return n, nil
}

// keyChoice is the signature key of an administrator: an existing one, or a new one.
type keyChoice struct {
	keyNum int    // 0 for a new one
	name   string // "" if it must be asked for
}

func (k keyChoice) isNew() bool { return k.keyNum == 0 }

// checkNames returns an error if two signature keys have the same name: one person could sign
// twice.
func checkNames(c *ceremony.Ceremony, choices []keyChoice) error {
	for n, k := range choices {
		if k.name != "" && slices.ContainsFunc(choices[:n], func(other keyChoice) bool { return other.name == k.name }) {
			return c.UsageErrorf("%s would have two signature keys, and could sign twice: every administrator needs a different name", k.name)
		}
	}
	return nil
}

// chooseKeys returns a key for each administrator: those that the flags or the user name, and new
// ones for the others.
func chooseKeys(c *ceremony.Ceremony, existing []workstation.SigKeyInfo, count int, configured *ceremony.Unit) (choices []keyChoice, err error) {
	names, text := c.StringSlice("name"), c.String("keynum", "")
	if text == "" && len(names) == 0 && configured != nil {
		return administratorKeys(configured, existing)
	}
	if text == "" && len(existing) > 0 && len(names) != count {
		if !c.JSON {
			signing.ShowSigKeys(c.Streams.Out, existing)
		}
		if text, err = c.Ask("keynum", "", "Enter the KEYNUM values of existing signature keys to use, separated by spaces, or nothing to create new ones:"); err != nil {
			return nil, err
		}
	}
	if text != "" {
		list, err := c.ParseKeyNums(text)
		if err != nil {
			return nil, err
		}
		for _, n := range list {
			k := keyChoice{keyNum: n}
			for _, e := range existing {
				if e.KeyNum == n {
					k.name = e.Name
				}
			}
			choices = append(choices, k)
		}
	}
	if len(choices) > count || len(names) > 0 && len(choices)+len(names) != count {
		return nil, c.UsageErrorf("%s and %s were given for %s", command.Plural(len(choices), "signature key"), command.Plural(len(names), "name"), command.Plural(count, "administrator"))
	}
	for _, name := range names {
		k, err := chooseKeyByName(c, existing, name, configured)
		if err != nil {
			return nil, err
		}
		choices = append(choices, k)
	}
	return append(choices, make([]keyChoice, count-len(choices))...), nil
}

// chooseKeyByName returns the key that an administrator has already, perhaps from an interrupted
// run, or else a new one.
func chooseKeyByName(c *ceremony.Ceremony, existing []workstation.SigKeyInfo, name string, configured *ceremony.Unit) (keyChoice, error) {
	var keyNums []int
	for _, k := range existing {
		if k.Name == name && (configured == nil || findAdministrator(configured, k) >= 0) {
			keyNums = append(keyNums, k.KeyNum)
		}
	}
	switch {
	case len(keyNums) == 0:
		if err := order.CheckAdministratorName(name); err != nil && name != "" { // before any key is created
			return keyChoice{}, c.UsageErrorf("%v", err)
		}
		return keyChoice{name: name}, nil
	case len(keyNums) > 1 && configured == nil:
		return keyChoice{}, c.UsageErrorf("%s has several signature keys (KEYNUM %s): choose one with --keynum instead of --name", name, command.JoinNumbers(keyNums))
	}
	c.Infof("%s already has a signature key, KEYNUM %d: no new one is created.", name, keyNums[0])
	return keyChoice{keyNums[0], name}, nil
}

// openChoice opens or creates the signature key of one choice. It asks for a name that is missing.
func openChoice(c *ceremony.Ceremony, choices []keyChoice, index int) (signing.SignatureKey, error) {
	k := &choices[index]
	if !k.isNew() {
		return c.OpenKey(k.keyNum, index)
	}
	if k.name == "" {
		var err error
		if k.name, err = c.Ask("name", "", "Enter an administrator name to be associated with the signature key:"); err != nil {
			return nil, err
		}
		if err := checkNames(c, choices); err != nil {
			return nil, err
		}
	} else {
		command.PrintLine(c.HumanOutput(), "Creating the signature key of %s....", k.name)
	}
	info, password, err := c.CreateSigKey(k.name, index)
	if err != nil {
		return nil, err
	}
	if password.Generated {
		command.PrintLine(c.HumanOutput(), "Signature key %d of %s was created.", info.KeyNum, k.name)
		password.PrintIfGenerated(c.HumanOutput())
	}
	return c.Dir.OpenSigKey(info.KeyNum, password.Text)
}

// findAdministrator returns the position of a signature key in a crypto unit's list of
// administrators, or -1.
func findAdministrator(u *ceremony.Unit, key workstation.SigKeyInfo) int {
	return slices.IndexFunc(u.Administrators.List, func(a order.Administrator) bool { return string(a.Key) == string(key.PublicKey) })
}

// administratorKeys returns the signature keys of a crypto unit's administrators. All must be on
// this workstation.
func administratorKeys(u *ceremony.Unit, existing []workstation.SigKeyInfo) (choices []keyChoice, err error) {
	found := map[int]bool{}
	for _, k := range existing {
		if at := findAdministrator(u, k); at >= 0 && !found[at] {
			found[at] = true
			choices = append(choices, keyChoice{k.KeyNum, k.Name})
		}
	}
	for at, a := range u.Administrators.List {
		if !found[at] {
			return nil, fmt.Errorf("crypto unit %d already has administrators, and the signature key of one, %s, is not on this workstation: copy its file to your workstation directory (--files, $%s), or zeroize the crypto unit",
				u.Number, a.Name, workstation.EnvDir)
		}
	}
	return choices, nil
}

// mismatchError returns the error for flags that do not match the administrators that a crypto unit
// already has. The error names the flags that match them.
func mismatchError(u *ceremony.Unit, existing []workstation.SigKeyInfo) error {
	choices, err := administratorKeys(u, existing)
	if err != nil {
		return err
	}
	keyNums := make([]string, len(choices))
	for n, k := range choices {
		keyNums[n] = strconv.Itoa(k.keyNum)
	}
	return fmt.Errorf("crypto unit %d already has administrators and thresholds: to use them, give --signature-threshold %d --revocation-threshold %d --administrators %d --keynum %s, or zeroize the crypto unit",
		u.Number, u.Administrators.SignatureThreshold, u.Administrators.RevocationThreshold, len(choices), strings.Join(keyNums, ","))
}
