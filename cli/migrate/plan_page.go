package migrate

import (
	"bytes"
	_ "embed"
	"html/template"
	"io"
	"maps"
	"math"
	"slices"
	"strings"

	"tumbler/cli/command"
	"tumbler/durable"
)

//go:embed plan.html
var planHTML string

// A planSection has the assets with one fate.
type planSection struct {
	Fate        fate
	Title, Step string
	Assets      assetList
}

// Sections returns one for each fate. What takes longest comes first.
func (r planResult) Sections() []planSection {
	sections := []planSection{
		{usedByCloud, "Used by a cloud service", "Move the cloud resources to other keys. They cannot use Tumbler, and their data is lost with the old service.", nil},
		{mustReplace, "Must be replaced", "Replace what cannot be copied. Its owners need time to encrypt data again, or to get new certificates.", nil},
		{staysBehind, "Stays behind", "Decide whether anybody needs what stays behind. Most of it can move after a change in the old service.", nil},
		{movesByBridge, "Moves through the bridge", "Start the bridge early. Through it Tumbler asks the old service to open each old ciphertext once, " +
			"so both must run side by side until every job has run.", nil},
		{movesWhole, "Moves whole", "Copy what moves whole, and give your programs the new address.", nil},
	}
	for n, s := range sections {
		sections[n].Assets = slices.DeleteFunc(slices.Clone(r.Assets), func(a asset) bool { return a.Fate != s.Fate })
	}
	return sections
}

// Failures names the first parts that could not be read although they were given, or returns "".
func (r planResult) Failures() string {
	var parts []string
	for _, g := range r.Gaps {
		if g.Failed {
			parts = append(parts, g.What)
		}
	}
	return strings.Join(parts[:min(len(parts), 5)], "; ")
}

// DaysLeft is not positive from the day of the deadline on.
func (r planResult) DaysLeft() int { return int(math.Ceil(r.Deadline.Sub(r.ReadAt).Hours() / 24)) }

type assetList []asset

func (l assetList) by(field func(asset) string) map[string]assetList {
	groups := map[string]assetList{}
	for _, a := range l {
		groups[field(a)] = append(groups[field(a)], a)
	}
	return groups
}

// ByAdvice groups the assets.
func (l assetList) ByAdvice() map[string]assetList {
	return l.by(func(a asset) string { return a.Advice })
}

// Kinds returns a text such as "1 key ring, 20 root keys".
func (l assetList) Kinds() string {
	var texts []string
	groups := l.by(func(a asset) string { return a.Kind })
	for _, kind := range slices.Sorted(maps.Keys(groups)) {
		texts = append(texts, strings.Replace(command.Plural(len(groups[kind]), kind), "policys", "policies", 1))
	}
	return strings.Join(texts, ", ")
}

// Places names the first key rings, cloud services or other places of the assets.
func (l assetList) Places() string {
	const most = 12
	groups := l.by(func(a asset) string { return a.Where })
	delete(groups, "")
	places := slices.Sorted(maps.Keys(groups))
	if len(places) > most {
		places = append(places[:most], "and others")
	}
	return strings.Join(places, ", ")
}

func (r planResult) writePage(path string) error {
	// html/template leaves the characters that hide text, or change its direction.
	text := func(s string) string { return command.Sprintf("%s", s) }
	page := template.Must(template.New("").Funcs(template.FuncMap{
		"text":   text,
		"pieces": func(s string) []string { return strings.Split(text(s), "`") },
		"isOdd":  func(n int) bool { return n%2 == 1 },
		"count":  func(l assetList) string { return command.FormatCount(uint64(len(l))) },
		"plural": command.Plural[int],
	}).Parse(planHTML))
	var out bytes.Buffer
	if err := page.Execute(&out, r); err != nil {
		return err
	}
	return durable.Replace(path, out.Bytes())
}

func (r planResult) print(w io.Writer) {
	if len(r.Assets) == 0 {
		command.PrintLine(w, "FAILED: nothing was found.")
	} else {
		if r.Failures() != "" {
			command.PrintWrapped(w, "", command.Sprintf("INCOMPLETE. Reading has failed for: %s.", r.Failures()))
		}
		command.PrintLine(w, "%s found. Nothing was changed.\nIBM deletes the instances of Hyper Protect Crypto Services on %s.",
			command.Plural(len(r.Assets), "item"), r.Deadline.Format("2 January 2006"))
	}
	for _, s := range r.Sections() {
		if len(s.Assets) > 0 {
			command.PrintLine(w, "\n%s:", s.Title)
		}
		groups := s.Assets.ByAdvice()
		for _, advice := range slices.Sorted(maps.Keys(groups)) {
			command.PrintWrapped(w, "  - ", command.Sprintf("%s. %s", groups[advice].Kinds(), advice))
		}
	}
	if len(r.Gaps) > 0 {
		command.PrintLine(w, "\nNot read, and so not counted:")
	}
	for _, g := range r.Gaps {
		command.PrintWrapped(w, "  - ", command.Sprintf("%s. %s", g.What, g.Why))
	}
	if len(r.Assets) == 0 {
		return
	}
	command.PrintLine(w, "\nNo plan lists these, so check them by hand:")
	for _, g := range r.NeverListed {
		command.PrintLine(w, "  - %s", g.What)
	}
	if r.File != "" && r.Failures() != "" {
		command.PrintLine(w, "\nThe INCOMPLETE plan is in %s.", r.File)
	} else if r.File != "" {
		command.PrintLine(w, "\nThe whole plan is in %s.", r.File)
	} else {
		command.PrintLine(w, "\nNo file was written. --out FILE.html and --output json give the whole plan.")
	}
}
