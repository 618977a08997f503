// Package units has the commands about crypto units: list, select and compare them, add them to the
// instance and remove them, and zeroize them.
package units

import (
	"context"
	"fmt"
	"io"
	"reflect"
	"slices"
	"strings"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/tke/ceremony"
	"tumbler/cli/workstation"
	"tumbler/cryptounit/masterkey"
	"tumbler/cryptounit/order"
)

// Commands returns the commands that list, select and compare crypto units.
func Commands(s command.Streams) []*urfave.Command {
	flags := slices.Concat(command.AdminFlags(), command.WorkstationFlags())
	unitsFlag := command.StringFlag("units", "CRYPTO UNIT `NUM`s, separated by spaces or commas")
	compare := func(name, usage, description string, show func(io.Writer, comparison)) *urfave.Command {
		return &urfave.Command{Name: name, Usage: usage, Description: description + "Example:\n   tumbler tke " + name, Flags: flags,
			Action: ceremony.Action(s, func(ctx context.Context, c *ceremony.Ceremony) error { return compareUnits(ctx, c, show) })}
	}
	return []*urfave.Command{
		{
			Name:        "cryptounits",
			Usage:       "List the crypto units of the cluster, and which are selected",
			Description: "Example:\n   tumbler tke cryptounits",
			Flags:       flags,
			Action: ceremony.Action(s, func(ctx context.Context, c *ceremony.Ceremony) error {
				if err := c.Open(ctx); err != nil {
					return err
				}
				return listUnits(ctx, c)
			}),
		},
		{
			Name:        "cryptounit-add",
			Usage:       "Select crypto units",
			Description: "All crypto units are selected at first.\n\nExample:\n   tumbler tke cryptounit-add --units 1,2",
			Flags:       append([]urfave.Flag{unitsFlag}, flags...),
			Action: ceremony.Action(s, func(ctx context.Context, c *ceremony.Ceremony) error {
				return selectUnits(ctx, c, true, "Enter a list of CRYPTO UNIT NUM to add, separated by spaces:")
			}),
		},
		{
			Name:        "cryptounit-rm",
			Usage:       "Remove crypto units from the selection",
			Description: "They stay part of the instance, and orders for the whole instance include them.\n\nExample:\n   tumbler tke cryptounit-rm --units 5",
			Flags:       append([]urfave.Flag{unitsFlag}, flags...),
			Action: ceremony.Action(s, func(ctx context.Context, c *ceremony.Ceremony) error {
				return selectUnits(ctx, c, false, "Enter a list of CRYPTO UNIT NUM to remove, separated by spaces:")
			}),
		},
		compare("cryptounit-admins", "List the administrators of the selected crypto units", "", showAdministrators),
		compare("cryptounit-thrhlds", "List the signature thresholds of the selected crypto units", "", showThresholds),
		compare("cryptounit-mk", "List the master key registers of the selected crypto units", "", func(w io.Writer, c comparison) {
			showRegisters(w, c)
			showRemarks(w, c)
		}),
		compare("cryptounit-compare", "Compare the configuration of the selected crypto units",
			"Each crypto unit signs its report. The command checks it against the identity that this workstation knows.\n\n", showComparison),
	}
}

// unitOutput describes a crypto unit in the JSON output.
type unitOutput struct {
	Number   uint32 `json:"number"`
	Selected bool   `json:"selected"`
	Type     string `json:"type"`
	Location string `json:"location"`
	Identity string `json:"identity"`
	Enrolled bool   `json:"enrolled"`
	Alive    bool   `json:"alive"`
	Fenced   bool   `json:"fenced"`
}

func listUnits(ctx context.Context, c *ceremony.Ceremony) error {
	shown, err := c.Admin.Units(ctx)
	if err != nil {
		return err
	}
	units := []unitOutput{}
	for _, u := range shown.Units {
		selected, err := c.Dir.UnitSelected(c.Cluster.Instance, u.Number)
		if err != nil {
			return err
		}
		units = append(units, unitOutput{u.Number, selected, strings.ToUpper(u.Role), formatLocation(u.Location), u.Identity, u.Enrolled, u.Alive, u.Fenced})
	}
	return c.PrintResult(map[string]any{"service_instance": c.Cluster.Instance, "units": units}, func(w io.Writer) {
		command.PrintLine(w, "\nSERVICE INSTANCE: %s", c.Cluster.Instance)
		t := command.NewFixedTable("CRYPTO UNIT NUM", "SELECTED", "TYPE", "LOCATION")
		for _, u := range units {
			t.AddRow(u.Number, u.Selected, u.Type, u.Location)
		}
		t.Print(w)
	})
}

// formatLocation returns a location in the form of Trusted Key Entry: [eu-de].[zone-1].[01].[02].
func formatLocation(location string) string {
	if location == "" {
		return "-"
	}
	return "[" + strings.ReplaceAll(location, ".", "].[") + "]"
}

func selectUnits(ctx context.Context, c *ceremony.Ceremony, selected bool, prompt string) error {
	if err := c.Open(ctx); err != nil {
		return err
	}
	shown, err := c.Admin.Units(ctx)
	if err != nil {
		return err
	}
	answer, err := c.Ask("units", "", prompt)
	if err != nil {
		return err
	}
	chosen, err := c.ParseUnitNumbers(answer)
	if err != nil {
		return err
	}
	for _, n := range chosen {
		if !slices.ContainsFunc(shown.Units, func(u client.Unit) bool { return u.Number == n }) {
			return c.UsageErrorf("%d is not a CRYPTO UNIT NUM of this instance", n)
		}
	}
	for _, n := range chosen {
		if err := c.Dir.SelectUnit(c.Cluster.Instance, n, selected); err != nil {
			return err
		}
	}
	c.Infof("OK")
	return listUnits(ctx, c)
}

// comparison has the selected crypto units, and says in what they differ.
type comparison struct {
	Instance   string       `json:"service_instance"`
	Units      []unitReport `json:"units"`
	Same       bool         `json:"same"`
	Different  []string     `json:"different"`  // the sections that differ
	Unverified []uint32     `json:"unverified"` // crypto units whose reports could not be checked
}

// unitReport is what a crypto unit signed about itself. If the report could not be checked, Problem
// says why, and the other fields are what the node says without a signature.
type unitReport struct {
	Number         uint32                `json:"number"`
	Type           string                `json:"type"`
	Identity       string                `json:"identity"`
	Administrators client.Administrators `json:"administrators"`
	Registers      client.Registers      `json:"registers"`
	Verified       bool                  `json:"verified"`
	Problem        string                `json:"problem,omitempty"`
}

// label returns the number as tables show it. The number of a recovery unit has an asterisk.
func (u unitReport) label() string {
	if u.Type == "RECOVERY" {
		return fmt.Sprintf("%d*", u.Number)
	}
	return fmt.Sprint(u.Number)
}

// newUnitReport checks the report that a node sent about its crypto unit.
func newUnitReport(c *ceremony.Ceremony, shown client.Unit) unitReport {
	r := unitReport{Number: shown.Number, Type: strings.ToUpper(shown.Role), Identity: shown.Identity, Administrators: shown.Administrators, Registers: shown.Registers}
	ref := order.UnitRef{Number: shown.Number}
	var known map[uint32]bool
	err := ref.Identity.UnmarshalText([]byte(shown.Identity))
	if err != nil {
		err = fmt.Errorf("crypto unit %d: %w", shown.Number, err)
	} else {
		known, err = c.Dir.CheckIdentities(ceremony.IncarnationOf(c.Cluster), ceremony.Identities([]order.UnitRef{ref}))
	}
	if err == nil {
		u := ceremony.VerifyUnit(shown, ref)
		if err = u.Err; err == nil {
			r.Type, r.Registers = strings.ToUpper(u.Report.Role.String()), clientRegisters(u.Report.Registers)
			r.Administrators, err = clientAdministrators(u.Administrators)
		}
	}
	if err != nil {
		r.Problem = err.Error()
	} else if r.Verified = known[r.Number]; !r.Verified {
		r.Problem = fmt.Sprintf("crypto unit %d: this workstation does not know its identity yet. The next command that signs an order shows its fingerprint", r.Number)
	}
	return r
}

func clientAdministrators(list *order.Administrators) (client.Administrators, error) {
	administrators := client.Administrators{SignatureThreshold: int(list.SignatureThreshold), RevocationThreshold: int(list.RevocationThreshold), List: []client.Administrator{}}
	for _, a := range list.List {
		ski, err := a.SKI()
		if err != nil {
			return administrators, err
		}
		administrators.List = append(administrators.List, client.Administrator{Name: a.Name, SubjectKeyIdentifier: ski.String(), PublicKey: a.Key})
	}
	return administrators, nil
}

func clientRegisters(r masterkey.Registers) client.Registers {
	return client.Registers{
		Current: client.Register{State: r.Current.String(), Pattern: ceremony.FormatPattern(r.CurrentPattern)},
		New:     client.Register{State: r.New.String(), Pattern: ceremony.FormatPattern(r.NewPattern)},
	}
}

// compareUnits reads the reports of the selected crypto units, and prints them with show.
func compareUnits(ctx context.Context, c *ceremony.Ceremony, show func(io.Writer, comparison)) error {
	if err := c.Open(ctx); err != nil {
		return err
	}
	shown, err := c.Admin.Units(ctx)
	if err != nil {
		return err
	}
	result := comparison{Instance: c.Cluster.Instance, Units: []unitReport{}}
	for _, u := range shown.Units {
		selected, err := c.Dir.UnitSelected(c.Cluster.Instance, u.Number)
		if err != nil {
			return err
		}
		if selected {
			result.Units = append(result.Units, newUnitReport(c, u))
		}
	}
	result.findDifferences()
	return c.PrintResult(result, func(w io.Writer) { show(w, result) })
}

// Headings of the sections that `cryptounit-compare` prints and compares.
const (
	sectionThresholds     = "SIGNATURE THRESHOLDS"
	sectionAdministrators = "CRYPTO UNIT ADMINISTRATORS"
	sectionNew            = "NEW MASTER KEY REGISTER"
	sectionCurrent        = "CURRENT MASTER KEY REGISTER"
)

func (c *comparison) findDifferences() {
	c.Different, c.Unverified = []string{}, []uint32{}
	for _, section := range []struct {
		name string
		of   func(unitReport) any
	}{
		{sectionThresholds, func(u unitReport) any {
			return [2]int{u.Administrators.SignatureThreshold, u.Administrators.RevocationThreshold}
		}},
		{sectionAdministrators, func(u unitReport) any { return u.Administrators.List }},
		{sectionNew, func(u unitReport) any { return u.Registers.New }},
		{sectionCurrent, func(u unitReport) any { return u.Registers.Current }},
	} {
		if slices.ContainsFunc(c.Units, func(u unitReport) bool { return !reflect.DeepEqual(section.of(u), section.of(c.Units[0])) }) {
			c.Different = append(c.Different, section.name)
		}
	}
	for _, u := range c.Units {
		if !u.Verified {
			c.Unverified = append(c.Unverified, u.Number)
		}
	}
	c.Same = len(c.Different) == 0 && len(c.Unverified) == 0
}

func showThresholds(w io.Writer, c comparison) {
	command.PrintLine(w, "\n%s", sectionThresholds)
	t := command.NewFixedTable("CRYPTO UNIT NUM", "SIGNATURE THRESHOLD", "REVOCATION THRESHOLD")
	imprint := false
	for _, u := range c.Units {
		t.AddRow(u.label(), u.Administrators.SignatureThreshold, u.Administrators.RevocationThreshold)
		imprint = imprint || u.Administrators.ImprintMode()
	}
	t.Print(w)
	if imprint {
		command.PrintLine(w, "\n==> Crypto units with a signature threshold of 0 are in IMPRINT MODE. <==")
	}
}

func showAdministrators(w io.Writer, c comparison) {
	command.PrintLine(w, "\n%s", sectionAdministrators)
	t := command.NewFixedTable("CRYPTO UNIT NUM", "ADMIN NAME", "SUBJECT KEY IDENTIFIER")
	for _, u := range c.Units {
		if len(u.Administrators.List) == 0 {
			t.AddRow(u.label(), "-", "-")
		}
		for _, a := range u.Administrators.List {
			t.AddRow(u.label(), a.Name, workstation.ShortSKI(a.SubjectKeyIdentifier)+"...")
		}
	}
	t.Print(w)
}

// showRegisters prints both registers of every crypto unit.
func showRegisters(w io.Writer, c comparison) {
	for _, r := range []struct {
		heading string
		of      func(client.Registers) client.Register
	}{
		{sectionNew, func(r client.Registers) client.Register { return r.New }},
		{sectionCurrent, func(r client.Registers) client.Register { return r.Current }},
	} {
		command.PrintLine(w, "\n%s", r.heading)
		t := command.NewFixedTable("CRYPTO UNIT NUM", "STATUS", "VERIFICATION PATTERN")
		for _, u := range c.Units {
			first, second := command.SplitPattern(r.of(u.Registers).Pattern)
			t.AddRow(u.label(), command.DashIfEmpty(r.of(u.Registers).State), first)
			t.AddRow("", "", second)
		}
		t.Print(w)
	}
}

func showComparison(w io.Writer, c comparison) {
	showThresholds(w, c)
	showAdministrators(w, c)
	showRegisters(w, c)
	command.PrintLine(w, "\nCONTROL POINTS") // Trusted Key Entry prints this section. Crypto units have no control points to set yet
	t := command.NewFixedTable("CRYPTO UNIT NUM", "XCP_CPB_ALG_EC_25519", "XCP_CPB_BTC", "XCP_CPB_ECDSA_OTHER")
	for _, u := range c.Units {
		t.AddRow(u.label(), "Not Set", "Not Set", "Not Set")
	}
	t.Print(w)
	showRemarks(w, c)
	if len(c.Different) > 0 {
		command.PrintLine(w, "\nThe crypto units differ in: %s", strings.Join(c.Different, ", "))
	}
	switch {
	case c.Same:
		command.PrintLine(w, "\n==> All crypto units are configured the same. <==")
	case len(c.Different) > 0:
		command.PrintLine(w, "\n==> WARNING: Crypto units are configured differently. <==")
	default:
		command.PrintLine(w, "\n==> WARNING: Not every report could be checked, so the crypto units may be configured differently. <==")
	}
}

// showRemarks explains the asterisk of recovery units, and prints why reports could not be checked.
func showRemarks(w io.Writer, c comparison) {
	if slices.ContainsFunc(c.Units, func(u unitReport) bool { return strings.HasSuffix(u.label(), "*") }) {
		command.PrintLine(w, "\n* Indicates a recovery crypto unit used only to hold a backup master key value.")
	}
	for _, u := range c.Units {
		if u.Problem != "" {
			command.PrintLine(w, "")
			command.PrintWarning(w, "%s", u.Problem)
		}
	}
}
