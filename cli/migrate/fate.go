package migrate

import "strings"

// A fate says what happens to something in the old service when its owner moves to Tumbler.
type fate string

const (
	movesWhole    fate = "moves-whole"
	movesByBridge fate = "moves-through-bridge"
	mustReplace   fate = "must-be-replaced"
	usedByCloud   fate = "used-by-cloud-service"
	staysBehind   fate = "stays-behind" // in its present state, which its owner may change
)

// An asset is a key, a certificate, a keystore or anything else that the old service holds.
type asset struct {
	Kind  string `json:"kind"` // for people, in the singular, such as "root key"
	ID    string `json:"id"`
	Name  string `json:"name"`
	Where string `json:"where,omitempty"` // its key ring, vault, adapter or token
	Fate  fate   `json:"fate"`
	// Advice says what to do. It names no single asset, so that a plan can group assets by it.
	Advice string `json:"advice"`
	Detail string `json:"detail,omitempty"` // what applies to this asset alone

	rootKeyIDs []string // of a managed key in internal keystores
}

// A gap is a part of the old service that could not be read.
type gap struct {
	What string `json:"what"`
	Why  string `json:"why"` // and what to do
	// Failed is false for a part that the user has not given, or that the service does not have.
	Failed bool `json:"failed"`
}

func notRead(what, why string) gap { return gap{What: what, Why: why} }

func failedToRead(what, why string) gap {
	return gap{what, "Failed: " + strings.TrimSuffix(why, ".") + ".", true}
}
