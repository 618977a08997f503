package web

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"time"

	"tumbler/api/client"
	"tumbler/api/web/theme"
	"tumbler/internal/service/call"
	"tumbler/kms"
)

// pastRotation is a rotation in a list.
type pastRotation struct {
	client.RotationStatus
	At        time.Time // when its master key became the current one, or when the rotation began
	Kind      string    // such as "Recovery"; "": it replaces a master key
	Exception string    // such as "Cancelled"; "": it is complete, with all keys
	Size      string    // such as "1,204,311 keys"
	Took      string    // such as "in 8.9 s"
	URL       string
	Receipt   string // URL of the receipt; "": the rotation is not finished
}

func newPastRotation(r client.RotationStatus) pastRotation {
	out := pastRotation{RotationStatus: r, At: cutover(r), URL: rotationsPath + "/" + r.Order.Digest}
	if client.Finished(r.State) {
		out.Receipt = out.URL + "/receipt"
	}
	out.Kind = map[string]string{"init": "First master key", "recover": "Recovery"}[r.Order.Kind]
	switch {
	case r.State != client.StateComplete:
		out.Exception = theme.Sentence(r.State)
	case out.Kind == "":
		out.Size = theme.Count(r.Keys.Total) + " keys" // as in the receipt: with each version, and with the system internal keys
		out.Took = "in " + theme.Duration(time.Duration(r.Seconds*float64(time.Second)))
		out.Exception = when(r.Keys.Quarantined > 0, theme.Count(r.Keys.Quarantined)+" excluded")
	}
	return out
}

// cutover returns when the master key of a rotation became the current one. If it did not, cutover
// returns when the rotation began.
func cutover(r client.RotationStatus) (at time.Time) {
	for _, t := range r.Times {
		if at.IsZero() || t.State == client.StateActivating {
			at = t.At
		}
	}
	return at
}

// rotationsPage has all rotations, and one of them with its steps.
type rotationsPage struct {
	theme.Page
	Side side
	heading
	Rotations []pastRotation
	Open      *rotationDetails
	Progress  *theme.Progress // progress of the rotation that is not finished, or nil
	Reload    string          // URL from which the page updates itself; "": all rotations are finished
}

// rotationDetails is one rotation with its steps.
type rotationDetails struct {
	pastRotation
	Heading string
	Steps   []pastStep
	Shares  []share
	Check   string // command that checks the receipt
}

type pastStep struct {
	Name, Text string
	At         time.Time
}

// share is what one unit has rewrapped.
type share struct {
	Owner     uint32
	Verifiers string
	Keys      uint64
}

func (s *Server) showRotations(w http.ResponseWriter, r *request) error {
	all, older, err := s.Cluster.Rotations(r.Context(), r.PathValue("order"))
	if err != nil {
		return err
	}
	current, err := s.Cluster.Overview(r.Context())
	if err != nil {
		return err
	}
	p := rotationsPage{Page: theme.Page{Title: "Rotations", Scripts: true}, Side: newSide("rotations", current)}
	p.Side.Viewer = s.viewerOf(r)
	finished, excluded := 0, uint64(0)
	for _, one := range all.Rotations {
		p.Rotations = append(p.Rotations, newPastRotation(one))
		if one.State == client.StateComplete && one.Order.Kind == "rotate" {
			finished++
			excluded += one.Keys.Quarantined
		}
	}
	p.Text = "The crypto units sign a receipt for each rotation. You can check it without the cluster. The numbers include every key version, and the system internal keys."
	switch {
	case older > 0: // the counts above leave out older rotations
		p.Headline = "Recent rotations"
	case finished == 0:
		p.Headline = "No rotation yet"
	case excluded > 0:
		p.Headline = theme.Sentence(theme.Words(uint64(finished), "rotation"))
	default:
		p.Headline = theme.Sentence(theme.Words(uint64(finished), "rotation")) + ", and no key was lost"
	}
	body := describe(current, s.now())
	if p.Dialogs = body.Dialogs; p.Dialogs == nil { // the overview says why nobody can start or cancel a rotation now
		p.Text = body.Headline + ". " + body.Text
	}
	if p.Progress = body.Progress; slices.ContainsFunc(p.Rotations, func(one pastRotation) bool { return !client.Finished(one.State) }) {
		p.Reload = r.URL.Path
	}
	if older > 0 {
		p.Text += " `tumbler tke rotation history` also lists " + theme.Words(uint64(older), "older one") + "."
	}
	wanted := r.PathValue("order")
	at := slices.IndexFunc(p.Rotations, func(one pastRotation) bool { return one.Order.Digest == wanted || wanted == "" })
	switch {
	case at >= 0:
		p.Open = newRotationDetails(p.Rotations[at])
	case wanted != "":
		return kms.ErrEndpointNotFound.WithDetail("there is no such rotation")
	}
	return s.show(w, r, "rotations", p)
}

func newRotationDetails(r pastRotation) *rotationDetails {
	out := &rotationDetails{pastRotation: r, Heading: cmp.Or(r.Kind, "Rotation") + " of " + theme.Moment(r.At),
		Check: "tumbler tke rotation receipt --verify " + receiptName(r.Order.Digest)}
	texts := stepTexts(r.RotationStatus)
	for i, t := range r.Times {
		if t.State == client.StateRewrapped && !r.Hold {
			continue // nobody had to approve anything
		}
		if text, ok := texts[t.State]; ok {
			out.Steps = append(out.Steps, pastStep{text[0], cmp.Or(unfinishedText(r.Times[i:]), text[1]), t.At})
		}
	}
	for _, u := range r.Units {
		var verifiers []uint32
		one := share{Owner: u.Number}
		for _, p := range r.Partitions.List {
			if p.Owner != u.Number || p.Counts == nil {
				continue
			}
			one.Keys += p.Counts.Total()
			if !slices.Contains(verifiers, p.Verifier) {
				verifiers = append(verifiers, p.Verifier)
			}
		}
		if one.Keys > 0 {
			slices.Sort(verifiers)
			one.Verifiers = theme.Sentence(theme.UnitNames(verifiers))
			out.Shares = append(out.Shares, one)
		}
	}
	return out
}

// unfinishedText returns the text for the first step in times if it has not reached its end, and
// otherwise "".
func unfinishedText(times []client.StateTime) string {
	switch times[0].State {
	case client.StatePreparing, client.StateBlocked, client.StateCancelling, client.StateCancelled, client.StateComplete:
		return "" // the texts of these steps are true from their start
	}
	switch {
	case len(times) == 1:
		return "This step is in progress."
	case times[1].State == client.StateCancelling || times[1].State == client.StateCancelled || times[1].State == client.StateBlocked:
		return "This step was interrupted."
	}
	return ""
}

// stepTexts returns for each state the name of the step, and what happened in it.
func stepTexts(r client.RotationStatus) map[string][2]string {
	made := fmt.Sprintf("Unit %d made the new master key.", r.Order.Generator)
	load := [2]string{"Transfer", "It was sent encrypted to the other crypto units."}
	if r.Order.KeyParts > 0 {
		load = [2]string{"Load", fmt.Sprintf("Custodians brought %d parts of the new master key.", r.Order.KeyParts)}
	}
	signed := theme.Sentence(theme.List(r.Order.SignedBy)) + " signed the order."
	cancelled := "An administrator cancelled the rotation."
	if n := r.Order.StandingOrder; n != 0 {
		signed, cancelled = fmt.Sprintf("Standing order %d started the rotation.", n), "The rotation was stuck, or an administrator stopped it."
	}
	return map[string][2]string{
		client.StatePreparing:  {"Prepare", signed},
		client.StateGenerating: {"Generate", made},
		client.StateLoading:    load,
		client.StateCommitting: {"Commit", allUnits(len(r.Units)) + " confirmed the same verification pattern."},
		client.StateRewrapping: {"Rewrap", "The crypto units encrypted the keys under the new master key."},
		client.StateVerifying:  {"Verify", "Another unit decrypted each key, and compared it."},
		client.StateRewrapped:  {"Approve", "An administrator had to approve the new master key."},
		client.StateActivating: {"Activate", "The crypto units switched to the new master key."},
		client.StateBlocked:    {"Blocked", "Some keys could not be decrypted."},
		client.StateCancelling: {"Cancel", cancelled},
		client.StateCancelled:  {"Cancelled", "The previous master key stayed in use."},
		client.StateComplete:   {"Complete", "Each crypto unit confirmed the end, or was fenced."},
	}
}

// receiptName returns the name of the file with the receipt of the order with this digest.
func receiptName(digest string) string {
	return "rotation-" + digest[:min(8, len(digest))] + ".receipt"
}

// sendReceipt sends the receipt of a rotation (DER), as `tumbler tke rotation receipt` writes it.
func (s *Server) sendReceipt(w http.ResponseWriter, r *request) error {
	digest := r.PathValue("order")
	receipt, err := s.Cluster.Receipt(r.Context(), digest)
	if err != nil {
		return err
	}
	if err := call.EndEntry(r.entry); err != nil {
		return err
	}
	r.overload.EndHeavy() // the rest may have to wait for the client
	w.Header().Set("Content-Type", "application/octet-stream")
	w.Header().Set("Content-Disposition", "attachment; filename="+receiptName(digest))
	w.Header().Set("Content-Length", strconv.Itoa(len(receipt.Evidence)))
	_, _ = w.Write(receipt.Evidence) // an error means that the client has disconnected
	return nil
}
