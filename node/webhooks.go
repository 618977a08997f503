package node

import (
	"context"
	"encoding/json"
	"errors"
	"net"
	"net/url"
	"slices"

	"tumbler/api/client"
	"tumbler/cluster"
	"tumbler/label"
	"tumbler/node/internal/webhook"
)

// newWebhookSender connects the configured webhooks to the replicated state.
func (n *Node) newWebhookSender() *webhook.Sender {
	var receivers []webhook.Receiver
	for _, w := range n.config.Webhooks {
		receivers = append(receivers, webhook.Receiver(w))
	}
	return webhook.NewSender(webhook.Config{
		Receivers: receivers, Store: n.store, Propose: n.replica.Propose, Read: n.replica.Read, ReadOwn: n.replica.readOwn,
		ReadCA: readServerCA, Now: n.clock.Now, UserAgent: "tumbler/" + Version, Logger: n.log.Named("webhooks"),
	})
}

// Webhooks asks the leader for the status of all webhooks.
func (n adminBackend) Webhooks(ctx context.Context) (out []client.Webhook, err error) {
	leader, known := n.cluster.Leader()
	if !known {
		return nil, cluster.ErrNoLeader
	}
	body, err := n.cluster.Call(ctx, leader, callWebhooks, nil)
	if err != nil {
		return nil, err
	}
	return out, json.Unmarshal(body, &out)
}

func (n *Node) handleWebhooks(context.Context) ([]byte, error) {
	view, err := n.store.View()
	if err != nil {
		return nil, err
	}
	defer view.Close()
	list, err := n.webhooks.Describe(view)
	if err != nil {
		return nil, err
	}
	return json.Marshal(list)
}

func (v *validation) checkWebhooks(all []Webhook) {
	if len(all) > maxWebhooks {
		v.addProblem("webhooks", "has %d webhooks, and at most %d are allowed", len(all), maxWebhooks)
	}
	for i, w := range all {
		u, err := url.Parse(w.URL)
		switch {
		case w.URL == "":
			v.addProblem("webhooks.url", "is missing: give the URL of the receiver")
		case err != nil || u.Hostname() == "" || len(w.URL) > maxURLLength || label.CheckText(w.URL) != nil || u.User != nil || u.Fragment != "":
			v.addProblem("webhooks.url", "number %d is not a URL such as https://example.com/notifications, without user, password and fragment", i+1)
		case u.Scheme != "https" && (u.Scheme != "http" || !isLoopback(u.Hostname())):
			v.addProblem("webhooks.url", "number %d does not begin with https://: only a receiver on this machine can have http://", i+1)
		case slices.ContainsFunc(all[:i], func(other Webhook) bool { return other.name() == w.name() }):
			v.addProblem("webhooks.url", "number %d is there twice: remove one. The part after a question mark does not count", i+1)
		}
		if w.SecretFile == "" {
			v.addProblem("webhooks.secret_file", "is missing: give a file with a secret (%s makes one)", webhook.SecretHint)
		}
		for key, path := range map[string]string{"webhooks.secret_file": w.SecretFile, "webhooks.ca": w.CA} {
			if err := label.CheckPath(path); path != "" && err != nil {
				v.addProblem(key, "%q: %v", path, err)
			}
		}
	}
}

func isLoopback(host string) bool {
	ip := net.ParseIP(host)
	return host == "localhost" || ip != nil && ip.IsLoopback()
}

// CheckWebhookFiles checks the files of the webhooks. It returns all problems as joined
// *ConfigError. A node starts nevertheless, since keys are more important than notifications.
func (c Config) CheckWebhookFiles() error {
	var problems []error
	for _, w := range c.Webhooks {
		if problem := checkFile(w.SecretFile, true, webhook.SecretHint+" makes one"); problem != "" {
			problems = append(problems, &ConfigError{"webhooks.secret_file", problem})
		} else if _, err := webhook.ReadSecrets(w.SecretFile); err != nil {
			problems = append(problems, &ConfigError{"webhooks.secret_file", err.Error()})
		}
		if _, err := readServerCA(w.CA); err != nil {
			problems = append(problems, &ConfigError{"webhooks.ca", err.Error()})
		}
	}
	return errors.Join(problems...)
}
