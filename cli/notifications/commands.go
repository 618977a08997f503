// Package notifications has the commands that list, follow and dismiss notifications.
package notifications

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"time"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/internal/retry"
)

// Command returns `tumbler notifications`.
func Command(s command.Streams) *urfave.Command {
	allFlag := command.BoolFlag("all", "also show those that somebody has dismissed")
	return &urfave.Command{
		Name:  "notifications",
		Usage: "See what has happened to master keys and crypto units",
		Description: "The cluster notifies when a master key rotation starts, waits, is blocked or ends, and when a crypto unit is down, fenced, or cannot decrypt a key.\n" +
			"It keeps the newest 1,000 notifications. All nodes have the same ones. To send them to other systems, add webhooks to the configuration of the nodes.",
		Subcommands: []*urfave.Command{
			{
				Name:        "list",
				Usage:       "List the notifications that nobody has dismissed, oldest first",
				Description: "Examples:\n   tumbler notifications list\n   tumbler notifications list --all --output json",
				Flags:       command.AdminFlags(allFlag),
				Action:      command.AdminAction(s, list),
			},
			{
				Name:  "follow",
				Usage: "List notifications, and then show each new one when it happens",
				Description: "Ctrl-C ends this command. With --output json each notification is one line. A script that remembers the last number can continue after it.\n\n" +
					"Examples:\n   tumbler notifications follow\n   tumbler notifications follow --all --after 120 --output json",
				Flags:  command.AdminFlags(allFlag, command.StringFlag("after", "show only notifications after this `NUMBER`")),
				Action: command.AdminAction(s, follow),
			},
			{
				Name:  "webhooks",
				Usage: "Show whether other systems get the notifications, and why not",
				Description: "Webhooks are in the configuration of the nodes. The leader retries each notification until the receiver accepts it, and then sends the next one.\n\n" +
					"Example:\n   tumbler notifications webhooks",
				Flags:  command.AdminFlags(),
				Action: command.AdminAction(s, webhooks),
			},
			{
				Name:  "dismiss",
				Usage: "Mark notifications as read, for everybody",
				Description: "Lists no longer show them, except with --all. Webhooks still receive them.\n\n" +
					"Examples:\n   tumbler notifications dismiss 12 14\n   tumbler notifications dismiss --all",
				ArgsUsage: "[NUMBER...]",
				Flags:     command.AdminFlags(command.BoolFlag("all", "dismiss all current notifications")),
				Action:    command.Action(s, dismiss),
			},
		},
	}
}

func list(ctx context.Context, i *command.Invocation) error {
	found, err := i.Admin.Notifications(ctx, client.NotificationFilter{All: i.Bool("all")})
	if err != nil {
		return err
	}
	return i.PrintResult(found, func(w io.Writer) {
		defer printRest(w, found, i.Bool("all"))
		if len(found.Notifications) == 0 {
			command.PrintLine(w, "There are no notifications.")
			return
		}
		t := command.NewTable("NUMBER", "TIME", "SEVERITY", "NOTIFICATION")
		for _, n := range found.Notifications {
			t.AddRow(n.Number, command.FormatTime(n.At), n.Severity, n.Text)
		}
		t.Print(w)
	})
}

// kept is how many notifications the cluster keeps.
const kept = 1000

// printRest says which notifications a list leaves out.
func printRest(w io.Writer, found client.Notifications, all bool) {
	if listed, exist := uint64(len(found.Notifications)), min(found.Last, kept); !all && listed < exist {
		command.PrintLine(w, "To include %s, give --all.", command.Plural(exist-listed, "dismissed notification"))
	}
	if found.Last > kept {
		command.PrintLine(w, "Notifications up to number %d are gone: the cluster keeps the newest %s.", found.Last-kept, command.FormatCount(kept))
	}
}

func webhooks(ctx context.Context, i *command.Invocation) error {
	found, err := i.Admin.Webhooks(ctx)
	if err != nil {
		return err
	}
	return i.PrintResult(found, func(w io.Writer) {
		if len(found.Webhooks) == 0 {
			command.PrintLine(w, "The leader has no webhooks in its configuration.")
			return
		}
		t := command.NewTable("WEBHOOK", "LAST ACCEPTED", "WAITING", "FAILED ATTEMPTS", "NEXT ATTEMPT")
		for _, h := range found.Webhooks {
			next := "-"
			if h.NextAttempt != nil {
				next = command.FormatTime(*h.NextAttempt)
			}
			t.AddRow(h.URL, h.Taken, h.Waiting, h.FailedAttempts, next)
		}
		t.Print(w)
		for _, h := range found.Webhooks {
			if h.FailingSince != nil {
				command.PrintWarning(w, "%s has accepted nothing since %s: %s", h.URL, command.FormatTime(*h.FailingSince), h.Error)
			}
		}
	})
}

const (
	pollTimeout   = 50 * time.Second // how long one call waits for a notification
	retryInterval = time.Second      // pause before the next call while no node answers
)

func follow(ctx context.Context, i *command.Invocation) error {
	after, _, err := i.Uint("after", 0, 1<<63)
	if err != nil {
		return err
	}
	filter := client.NotificationFilter{After: after, All: i.Bool("all")}
	for answered, waiting := false, false; ; {
		found, err := i.Admin.Notifications(ctx, filter)
		var unreachable *client.UnreachableError
		switch {
		case ctx.Err() != nil:
			return nil
		case err == nil:
		case !answered || !errors.As(err, &unreachable):
			return err
		default:
			if !waiting {
				command.PrintLine(i.Streams.Err, "The cluster does not respond (%v). Waiting....", err)
			}
			waiting = true
			retry.Sleep(ctx, retryInterval)
			continue
		}
		for _, n := range found.Notifications {
			if i.JSON {
				err = command.WriteJSONLine(i.Streams.Out, n)
			} else {
				command.PrintWrapped(i.Streams.Out, command.Sprintf("%6d  %s  %-7s  ", n.Number, command.FormatTime(n.At), n.Severity), command.Sprintf("%s", n.Text))
			}
			if err != nil {
				return err
			}
		}
		i.RunsUntilStopped()
		answered, waiting = true, false
		filter.After, filter.Wait = max(filter.After, found.Last), pollTimeout // another node may not have the last ones yet
	}
}

func dismiss(ctx context.Context, i *command.Invocation) error {
	var request client.DismissRequest
	for _, text := range i.Args {
		n, err := strconv.ParseUint(text, 10, 64)
		if err != nil || n == 0 {
			return i.UsageErrorf("%q is not the number of a notification", text)
		}
		request.Numbers = append(request.Numbers, n)
	}
	if all := i.Bool("all"); all == (len(i.Args) > 0) {
		return i.UsageErrorf("give either the numbers of notifications, or --all")
	}
	if err := i.Connect(); err != nil {
		return err
	}
	found, err := i.Admin.Notifications(ctx, client.NotificationFilter{})
	if err != nil {
		return err
	}
	if i.Bool("all") {
		if request.Through = found.Last; found.Last == 0 {
			return i.PrintChange(client.Result{Unchanged: true}, "", "There are no notifications")
		}
	} else if highest := slices.Max(request.Numbers); highest > found.Last {
		return fmt.Errorf("there is no notification %d, and none was dismissed: `tumbler notifications list` lists them", highest)
	}
	done, err := i.Admin.DismissNotifications(ctx, request)
	if err != nil {
		return err
	}
	return i.PrintChange(done, "The notifications were dismissed.", "The notifications were already dismissed")
}
