package command

import (
	"strings"
	"testing"
)

func TestTablesFit(t *testing.T) {
	const id = "5d4c2a1e-1111-4222-8333-444455556666"
	for _, c := range []struct {
		name  string
		table *Table
		cell  string
		want  []string
	}{
		{"narrow", NewTable("ID", "NAME", "STATE"), "orders", []string{
			"ID                                     NAME     STATE    ",
			id + "   orders   active   "}},
		{"words", NewTable("ID", "NAME", "STATE"), "the key with which the shop encrypts its orders", []string{
			"ID                                    NAME                                STATE",
			id + "  the key with which the shop         active",
			"                                      encrypts its orders"}},
		{"one word", NewTable("ID", "NAME", "STATE"), strings.Repeat("ü", 50), []string{
			"ID                                    NAME                                STATE",
			id + "  " + strings.Repeat("ü", 34) + "  active",
			"                                      " + strings.Repeat("ü", 16)}},
		{"fixed", NewFixedTable("ID", "NAME", "STATE"), strings.Repeat("x ", 20) + "x", []string{
			"ID                                     NAME                                        STATE    ",
			id + "   " + strings.Repeat("x ", 20) + "x   active   "}},
	} {
		var got strings.Builder
		c.table.AddRow(id, c.cell, "active")
		c.table.Print(&got)
		if want := strings.Join(c.want, "\n") + "\n"; got.String() != want {
			t.Errorf("%s:\n%swant\n%s", c.name, &got, want)
		}
	}
}
