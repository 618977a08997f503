package main

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"tumbler/cli/devcluster"
)

// comparison says how to measure this program beside a released one.
type comparison struct {
	backups          bool
	binary, released string // released may be ""
	vault            string // the path of HashiCorp's Vault, or ""
	keep             string // the directory in which filled clusters stay, or ""
	port, keys       int
	releasedKeys     int
	turns            int
	parts            []string      // names in turnParts
	duration         time.Duration // of each measurement of a rate
	atLeast          float64       // a lower ratio of a figure in guarded is an error
}

// figures has results by their names. Those that end with "_per_second" are better if they are
// higher, and the others if they are lower.
type figures map[string]float64

// guarded are the figures that comparison.atLeast applies to. Percentiles and short times vary too
// much for that.
var guarded = []string{"rotation_keys_per_second", "create_16_per_second", "create_128_per_second", "wrap_per_second"}

// comparisonOutcome is the last line of the output with -beside. Each figure is the median of all
// turns.
type comparisonOutcome struct {
	Keys     int     `json:"keys"`
	Turns    int     `json:"turns"`
	This     figures `json:"this"`
	Released figures `json:"released"`
	Vault    figures `json:"vault,omitempty"`
	Ratios   figures `json:"times_as_good"` // this program against the released one in the same turn
}

// An entrant runs its servers only during its own turn, since idle servers take processor time.
type entrant interface {
	turn(ctx context.Context) (figures, error)
	delete() error
}

// compare lets the entrants take turns, and prints a table of their medians.
func (o comparison) compare(ctx context.Context) (out comparisonOutcome, err error) {
	entrants, err := o.prepare(ctx)
	defer func() {
		for _, c := range entrants {
			if c != nil {
				err = errors.Join(err, c.delete())
			}
		}
	}()
	if err != nil {
		return out, err
	}
	names := []string{"this program", "the released program", "Vault"}
	results := make([][]figures, len(names))
	var ratios []figures
	for turn := range o.turns {
		for i, c := range entrants {
			if c == nil {
				continue
			}
			f, err := c.turn(ctx)
			if err != nil {
				return out, fmt.Errorf("%s: %w", names[i], err)
			}
			fmt.Printf("turn %d of %d, %s: %v\n", turn+1, o.turns, names[i], f)
			results[i] = append(results[i], f)
		}
	}
	for turn, released := range results[1] {
		ratios = append(ratios, results[0][turn].against(released))
	}
	out = comparisonOutcome{o.keys, o.turns, medians(results[0]), medians(results[1]), medians(results[2]), medians(ratios)}
	return out, errors.Join(out.print(), out.Ratios.check(o.atLeast))
}

// prepare returns this program, the released one and Vault, with nil for one that takes no part.
// After an error it returns those that must be deleted.
func (o comparison) prepare(ctx context.Context) (entrants [3]entrant, err error) {
	for _, name := range o.parts {
		if !slices.ContainsFunc(turnParts, func(p turnPart) bool { return p.name == name }) {
			return entrants, fmt.Errorf("-only has the unknown part %q: choose from %s", name, allParts())
		}
	}
	if o.turns%2 != 1 {
		return entrants, fmt.Errorf("-turns is %d: a median needs an odd number", o.turns)
	}
	keys := []int{o.keys, o.releasedKeys}
	for i, binary := range []string{o.binary, o.released} {
		if binary == "" {
			continue
		}
		p := &program{comparison: o}
		if o.keep != "" && !o.backups {
			p.keptIn = filepath.Join(o.keep, fmt.Sprint([]string{"this-", "released-"}[i], keys[i]))
		}
		if err := p.start(ctx, binary, devcluster.Options{Operational: operational, Recovery: recovery, BasePort: o.port}); err != nil {
			return entrants, err
		}
		entrants[i] = p
		if err := p.fill(ctx, keys[i]); err != nil {
			return entrants, err
		}
		for n := operational; n < len(p.cluster.Nodes) && o.backups; n++ {
			if err := addSetting(p.cluster.Nodes[n], fmt.Sprintf("backup: {every: 24h, keep: 7, to: backups, new_keys_within: %s}", []string{"10s", "1m"}[i])); err != nil {
				return entrants, err
			}
		}
	}
	if o.vault != "" {
		entrants[2] = &raftVault{o, entrants[0].(*program).cluster}
	}
	return entrants, nil
}

func (f figures) String() string {
	var texts []string
	for _, name := range slices.Sorted(maps.Keys(f)) {
		texts = append(texts, name+" "+f.text(name))
	}
	return strings.Join(texts, ", ")
}

// text returns a figure with at least three significant digits.
func (f figures) text(name string) string {
	switch value := f[name]; {
	case value == 0:
		return "-"
	case value >= 100:
		return fmt.Sprintf("%.0f", value)
	default:
		return fmt.Sprintf("%.3g", value)
	}
}

// against returns how many times as good as the other's each figure is.
func (f figures) against(other figures) figures {
	ratios := figures{}
	for name, own := range f {
		switch {
		case own == 0 || other[name] == 0: // one of the programs lacks it
		case name == stolenFigure:
		case strings.HasSuffix(name, "_per_second"):
			ratios[name] = own / other[name]
		default:
			ratios[name] = other[name] / own
		}
	}
	return ratios
}

// check returns an error for each guarded ratio that is below atLeast.
func (f figures) check(atLeast float64) (err error) {
	for _, name := range guarded {
		if ratio, measured := f[name]; measured && ratio < atLeast {
			err = errors.Join(err, fmt.Errorf("%s is %.2f of that of the released program: want at least %.2f", name, ratio, atLeast))
		}
	}
	return err
}

func medians(turns []figures) figures {
	values := map[string][]float64{}
	for _, f := range turns {
		for name, value := range f {
			values[name] = append(values[name], value)
		}
	}
	out := figures{}
	for name := range values {
		out[name] = median(values[name])
	}
	return out
}

func (o comparisonOutcome) print() error {
	table := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	_, err := fmt.Fprintln(table, "FIGURE\tTHIS\tRELEASED\tTIMES AS GOOD\tVAULT")
	for _, name := range slices.Sorted(maps.Keys(o.This)) {
		cells := []string{name, o.This.text(name), o.Released.text(name), o.Ratios.text(name), o.Vault.text(name)}
		_, failed := fmt.Fprintln(table, strings.Join(cells, "\t"))
		err = errors.Join(err, failed)
	}
	return errors.Join(err, table.Flush())
}
