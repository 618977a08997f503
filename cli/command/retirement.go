package command

import (
	"io"

	"tumbler/api/client"
)

// PrintRetirement prints the steps after the newest cutover. r may be nil.
func PrintRetirement(w io.Writer, r *client.Retirement) {
	if r == nil {
		return
	}
	PrintLine(w, "OLD MASTER KEY (ROTATION %d)", r.Order)
	PrintFields(w, "Retirement", r.Summary)
	if r.State == client.RetirementDone {
		PrintFields(w, "Finished", FormatTime(r.FinishedAt))
	}
	PrintFields(w, "Quarantined blobs", FormatCount(r.QuarantinedBlobs),
		"Earlier backups", Sprintf("%d on the nodes, besides your own copies", r.EarlierBackups))
	if r.UntaggedRecords > 0 {
		PrintFields(w, "Unusable records", Sprintf("%d: their tags were wrong after the break-in", r.UntaggedRecords))
	}
	if r.VaultsLeft > 0 {
		PrintFields(w, "Vaults with old KEK", Sprintf("%d: something in them was damaged", r.VaultsLeft))
	}
}
