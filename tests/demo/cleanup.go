package main

import (
	"context"
	"fmt"
	"time"

	"tumbler/api/client"
	"tumbler/cli/devcluster"
	"tumbler/tests/fixtures/stolenfiles"
)

// searchDisks saves a backup. It returns how many blobs under a master key are in that backup and
// in the data directories.
func searchDisks(ctx context.Context, c *devcluster.Cluster, pattern, backup string) (total int, err error) {
	if out, err := c.Command(ctx, "cluster", "backup", "save", c.Path(backup)).CombinedOutput(); err != nil {
		return 0, fmt.Errorf("saving a backup: %w: %s", err, out)
	}
	places := [][2]string{{"a new backup", c.Path(backup)}}
	for _, n := range c.Nodes {
		places = append(places, [2]string{fmt.Sprint("the files of node ", n.Number), n.Path("data")})
	}
	for _, place := range places {
		count, _, err := stolenfiles.FindBlobs(place[1], c.Instance, pattern)
		if err != nil {
			return 0, err
		}
		fmt.Printf("%d encrypted keys under master key %.16s in %s\n", count, pattern, place[0])
		total += count
	}
	return total, nil
}

// searchBefore shows that the search finds the blobs under the current master key.
func searchBefore(ctx context.Context, c *devcluster.Cluster, keys int) error {
	printTitle("Searching every byte of the nodes' files for keys under the first master key")
	var status client.RotationStatus
	if err := c.RunJSON(ctx, &status, "tke", "rotation", "status"); err != nil {
		return err
	}
	found, err := searchDisks(ctx, c, status.PatternAfter, "before.tumbler")
	if err == nil && found < keys {
		err = fmt.Errorf("the search finds only %d of %d keys", found, keys)
	}
	return err
}

// searchAfter waits for the clean-up, and returns how many blobs are left under the old master key.
func searchAfter(ctx context.Context, c *devcluster.Cluster) (int, error) {
	printTitle("Waiting for the clean-up, and searching again for keys under the old master key")
	for deadline := time.Now().Add(2 * time.Minute); ; time.Sleep(200 * time.Millisecond) {
		var status client.RotationStatus
		if err := c.RunJSON(ctx, &status, "tke", "rotation", "status"); err != nil {
			return 0, err
		}
		if r := status.Retirement; r != nil && r.State == client.RetirementDone {
			return searchDisks(ctx, c, status.PatternBefore, "after.tumbler")
		}
		if time.Now().After(deadline) {
			return 0, fmt.Errorf("the clean-up takes more than two minutes: %+v", status.Retirement)
		}
	}
}
