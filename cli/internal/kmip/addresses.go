package kmip

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// askTimeout is how long a node has to say where it serves KMIP.
const askTimeout = 10 * time.Second

// hostPattern matches host names and IP addresses. They need no quotes in any program's settings.
var hostPattern = regexp.MustCompile(`^[A-Za-z0-9_.:-]{1,253}$`)

func isAddress(address string) bool {
	host, port, _ := net.SplitHostPort(address)
	number, err := strconv.ParseUint(port, 10, 16)
	return err == nil && number > 0 && hostPattern.MatchString(host)
}

// findAddresses asks each operational node where it serves KMIP. It returns a warning for each
// one that it leaves out, and an error if no node is left.
func findAddresses(ctx context.Context, i *command.Invocation) (addresses, warnings []string, err error) {
	config, err := configOfAllNodes(ctx, i)
	if err != nil {
		return nil, nil, err
	}
	answers, failures := make([]string, len(config.Addresses)), make([]error, len(config.Addresses))
	var asking sync.WaitGroup
	for n, node := range config.Addresses {
		asking.Go(func() { answers[n], failures[n] = askNode(ctx, config, node) })
	}
	asking.Wait()
	for n, node := range config.Addresses {
		switch {
		case client.HasReason(failures[n], "RECOVERY_UNIT_ERR"): // --address may name all nodes
		case failures[n] != nil:
			warnings = append(warnings, fmt.Sprintf("the node %s is left out: %v", node, failures[n]))
		case !slices.Contains(addresses, answers[n]):
			addresses = append(addresses, answers[n])
		}
	}
	if len(addresses) == 0 {
		return nil, nil, cmp.Or(ctx.Err(), fmt.Errorf("found no node that serves KMIP, and changed nothing:\n  %s\n"+
			"Add `kmip: 5696` below `listen:` in the configuration of each operational node, and restart them one after the other. "+
			"For a development cluster, run `tumbler dev up --kmip`. To continue without asking the nodes, give --kmip-address", strings.Join(warnings, "\n  ")))
	}
	return addresses, warnings, nil
}

// configOfAllNodes returns the user's configuration with the addresses of the operational nodes.
// Without the certificate of a person it cannot ask for them, and keeps those that the user gave.
func configOfAllNodes(ctx context.Context, i *command.Invocation) (client.KMSConfig, error) {
	config, err := i.KMSConfig()
	if err != nil || config.CertFile == "" || config.SignInRule != "" {
		return config, err
	}
	if err := i.Connect(); err != nil {
		return config, err
	}
	status, err := i.Admin.Status(ctx)
	if err != nil {
		return config, err
	}
	config.Instance, config.Addresses = cmp.Or(config.Instance, status.Cluster.Instance), nil
	for _, m := range status.Members {
		if m.Role == "operational" {
			config.Addresses = append(config.Addresses, cmp.Or(m.APIAddress, strconv.Itoa(int(m.Number))))
		}
	}
	return config, nil
}

// askNode returns where a node serves KMIP. node is its API address, or else its number.
func askNode(ctx context.Context, config client.KMSConfig, node string) (string, error) {
	if !strings.Contains(node, ":") {
		return "", errors.New("its address is not known")
	}
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	config.Addresses = []string{node}
	kms, err := client.NewKMS(config)
	if err != nil {
		return "", err
	}
	defer kms.Close()
	server, err := kms.KMIPServer(ctx)
	switch {
	case err != nil:
		return "", err
	case server.Address == "":
		return "", errors.New("its configuration has no listen.kmip")
	case !isAddress(server.Address):
		return "", fmt.Errorf("its answer %.64q is no address", server.Address)
	}
	return server.Address, nil
}
