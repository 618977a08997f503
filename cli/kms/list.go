package kms

import (
	"context"
	"io"
	"strings"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/paging"
)

func listKeys(ctx context.Context, i *command.Invocation) error {
	limit, offset, err := paging.Read(i)
	if err != nil {
		return err
	}
	options := client.ListOptions{Limit: limit, Offset: offset, Search: i.String("search", ""), KeyRing: i.String("key-ring", ""), Filter: i.String("filter", "")}
	if i.Bool("all") {
		options.States = allStates
	}
	kms, err := i.KMSClient(ctx)
	if err != nil {
		return err
	}
	done := i.Busy("Listing the keys")
	keys, total, err := kms.ListAndCount(ctx, options)
	done()
	if err != nil {
		return err
	}
	deleted, hasAllCounts := 0, true
	if !i.Bool("all") && !i.JSON && !strings.Contains(options.Filter, "state=") && !strings.Contains(options.Filter, "deletionDate=") { // these find deleted keys
		options.Limit, options.Offset, options.States = 1, 0, []int{client.KeyDestroyed}
		if _, deleted, err = kms.ListAndCount(ctx, options); err != nil {
			return err
		}
	}
	if !i.JSON && len(keys) > 0 {
		if hasAllCounts, err = kms.CountRegistrations(ctx, keys); err != nil {
			return err
		}
	}
	return i.PrintResult(map[string]any{"keys": keys, "total": total}, func(w io.Writer) {
		t := command.NewTable("ID", "NAME", "TYPE", "STATE")
		for _, k := range keys {
			t.AddRow(k.ID, k.Name, keyType(k), keyState(k.State))
		}
		t.Print(w)
		printRemarks(w, keys, options.Filter)
		if !hasAllCounts {
			command.PrintLine(w, "Some registrations are not counted: see `tumbler kms registration list KEY`.")
		}
		paging.PrintRest(w, "key", offset, len(keys), total)
		if len(keys)+total+deleted == 0 && options.Search != "" {
			command.PrintLine(w, "--search takes a part of a name or alias: no wildcards such as *, and no ID.")
		}
		if deleted > 0 {
			command.PrintLine(w, "To include %s, give --all.", command.Plural(deleted, "deleted key"))
		}
	})
}

// filteredDates returns the dates of a key that a filter asks about.
func filteredDates(k client.Key, filter string) (remarks []string) {
	for _, d := range []struct {
		property, label string
		date            *time.Time
	}{
		{"creationDate", "Created", k.CreationDate}, {"lastUpdateDate", "Updated", k.LastUpdateDate}, {"lastRotateDate", "Rotated", k.LastRotateDate},
		{"expirationDate", "Expires", k.Expiration}, {"deletionDate", "Deleted", k.DeletionDate},
	} {
		if strings.Contains(filter, d.property+"=") {
			remarks = append(remarks, d.label+": "+formatDate(d.date))
		}
	}
	return remarks
}

// printRemarks prints the filtered dates, key rings, policies and registrations of those keys that
// have any. They do not fit into the table of all keys.
func printRemarks(w io.Writer, keys []client.Key, filter string) {
	named := map[string]int{}
	for _, k := range keys {
		named[k.Name]++
	}
	t, empty := command.NewTable("NAME", "REMARKS"), true
	for _, k := range keys {
		if named[k.Name] > 1 {
			k.Name += " " + k.ID
		}
		remarks := append(filteredDates(k, filter), keyRemarks(k)...)
		if k.Transit != nil && k.Transit.Exportable {
			remarks = append(remarks, "Exportable")
		}
		if count := countRegistrations(k); count != "" {
			remarks = append(remarks, "Registrations: "+count)
		}
		for n, remark := range remarks {
			if n > 0 {
				k.Name = ""
			}
			t.AddRow(k.Name, remark)
			empty = false
		}
	}
	if !empty {
		command.PrintLine(w, "")
		t.Print(w)
	}
}

// formatDate returns a time of the key interface, or "-" for none.
func formatDate(t *time.Time) string {
	if t == nil {
		return "-"
	}
	return command.FormatTime(*t)
}
