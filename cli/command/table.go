package command

import (
	"fmt"
	"io"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"golang.org/x/term"

	"tumbler/label"
)

// Columns is the width into which tables and help fit. A table uses more on a wider terminal.
const Columns = 80

// Table is a table for people. A column is as wide as its longest cell, and 3 spaces. If the table
// is then too wide, the columns move closer together, and long cells continue on further lines.
// Nothing is left out.
type Table struct {
	rows  [][]string
	fixed bool
}

// NewTable returns a table with a header.
func NewTable(header ...string) *Table { return &Table{rows: [][]string{header}} }

// NewFixedTable returns a table that scripts for Trusted Key Entry read. It keeps its layout,
// however wide it is.
func NewFixedTable(header ...string) *Table { return &Table{rows: [][]string{header}, fixed: true} }

// EscapeCell returns text that is safe in a table: on one line, and without two spaces in a row,
// which separate columns.
func EscapeCell(text string) string { return strings.ReplaceAll(label.Escape(text), "  ", ` \u0020`) }

// AddRow adds a row with one cell for each column.
func (t *Table) AddRow(cells ...any) {
	row := make([]string, len(cells))
	for n, c := range cells {
		row[n] = EscapeCell(fmt.Sprint(c))
	}
	t.rows = append(t.rows, row)
}

// Print prints the table.
func (t *Table) Print(w io.Writer) {
	limit := Columns
	if file, ok := asTerminal(w); ok {
		width, _, _ := term.GetSize(int(file.Fd()))
		limit = max(limit, width)
	}
	widths, gap := t.measure(func(cell string) []string { return []string{cell} }), 3
	padded := t.fixed || tableWidth(widths, gap)+gap <= limit // the last column has its spaces too
	if !t.fixed && tableWidth(widths, gap) > limit {
		gap = 2
		t.narrow(widths, tableWidth(widths, gap)-limit)
	}
	for _, row := range t.rows {
		for _, line := range layOutRow(row, widths, gap) {
			if !padded {
				line = strings.TrimRight(line, " ")
			}
			_, _ = fmt.Fprintln(w, line)
		}
	}
}

// PrintRow prints a row of a table that is too long to be collected first, and so has fixed widths.
// The cells must be escaped already.
func PrintRow(w io.Writer, widths []int, cells ...string) {
	for _, line := range layOutRow(cells, widths, 2) {
		_, _ = fmt.Fprintln(w, strings.TrimRight(line, " "))
	}
}

// layOutRow returns the lines of a row. gap spaces follow each column.
func layOutRow(row []string, widths []int, gap int) (lines []string) {
	start := 0
	for n, cell := range row {
		for y, text := range wrap(cell, widths[n], true) {
			if y == len(lines) {
				lines = append(lines, "")
			}
			lines[y] = fmt.Sprintf("%-*s%-*s", start, lines[y], widths[n]+gap, text)
		}
		start += widths[n] + gap
	}
	return lines
}

func tableWidth(widths []int, gap int) int {
	total := -gap
	for _, width := range widths {
		total += width + gap
	}
	return total
}

// measure returns for each column the length of the longest part that split finds in its cells.
func (t *Table) measure(split func(cell string) []string) []int {
	widths := make([]int, len(t.rows[0]))
	for _, row := range t.rows {
		for n, cell := range row {
			for _, part := range split(cell) {
				widths[n] = max(widths[n], utf8.RuneCountInString(part))
			}
		}
	}
	return widths
}

// unbreakable matches what stays in one piece: IDs, hashes, times and addresses, which people copy,
// and 16 characters of any other word.
var unbreakable = regexp.MustCompile(`\b[0-9a-f][0-9a-fTZ:-]{16,63}\b|[\w.-]{1,32}:\d+\b|\S{1,16}`)

// narrow takes excess characters from the columns: first by breaking cells between words, and then
// inside long words.
func (t *Table) narrow(widths []int, excess int) {
	for _, least := range [][]int{t.measure(strings.Fields), t.measure(func(cell string) []string { return unbreakable.FindAllString(cell, -1) })} {
		for ; excess > 0; excess-- {
			spare := make([]int, len(widths))
			for n := range widths {
				spare[n] = widths[n] - least[n]
			}
			most := slices.Max(spare)
			if most <= 0 {
				break
			}
			widths[slices.Index(spare, most)]--
		}
	}
}

// wrap breaks text at spaces into lines of at most width characters. A longer word is broken only
// with breakWords.
func wrap(text string, width int, breakWords bool) (lines []string) {
	rest := []rune(text)
	for width = max(width, 1); len(rest) > width; {
		end := width
		for end > 0 && rest[end] != ' ' {
			end--
		}
		if end == 0 && breakWords {
			lines, rest = append(lines, string(rest[:width])), rest[width:]
			continue
		}
		if end == 0 {
			if end = slices.Index(rest[1:], ' ') + 1; end == 0 {
				break
			}
		}
		lines, rest = append(lines, string(rest[:end])), rest[end+1:]
	}
	return append(lines, string(rest))
}

// PrintWrapped prints head and then text, which continues below itself if the line would be longer
// than Columns. Both must be escaped already.
func PrintWrapped(w io.Writer, head, text string) {
	indent := utf8.RuneCountInString(head)
	_, _ = fmt.Fprintln(w, head+strings.Join(wrap(text, Columns-indent, false), "\n"+strings.Repeat(" ", indent)))
}

// ShortHash returns the beginning of a digest or verification pattern, for a table. A command that
// needs the value accepts this too.
func ShortHash(hash string) string { return hash[:min(len(hash), 16)] }
