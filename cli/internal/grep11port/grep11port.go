// Package grep11port finds the addresses at which the nodes serve GREP11.
package grep11port

import (
	"fmt"
	"net"
	"strconv"

	urfave "github.com/urfave/cli/v2"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// Flag returns the flag that Addresses reads.
func Flag() urfave.Flag {
	return command.StringFlag("port", fmt.Sprintf("`PORT` of GREP11 on every node (listen.grep11). Default: the node's API port + %d", client.GREP11PortOffset))
}

// Addresses returns host:port of GREP11 for the API address of each node.
func Addresses(i *command.Invocation, nodes []string) (addresses []string, err error) {
	port, hasPort, err := i.Uint("port", 1, 65535)
	if err != nil {
		return nil, err
	}
	for _, address := range nodes {
		host, apiPort, _ := net.SplitHostPort(address)
		if !hasPort {
			if port, err = strconv.ParseUint(apiPort, 10, 16); err != nil {
				return nil, fmt.Errorf("the address %q has no port number: give --port", address)
			}
			port += client.GREP11PortOffset
		}
		addresses = append(addresses, net.JoinHostPort(host, strconv.FormatUint(port, 10)))
	}
	return addresses, nil
}
