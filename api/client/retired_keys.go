package client

import "context"

// MovableRetiredKeys lists the retired master keys that an order of kind recover may give to other
// recovery units, the oldest first. It is empty below feature level 3, and has no destroyed key.
type MovableRetiredKeys struct {
	Keys []RetiredKey `json:"keys"`
}

// MovableRetiredKeys returns the retired master keys that an order of kind recover may name.
func (c *Client) MovableRetiredKeys(ctx context.Context) (MovableRetiredKeys, error) {
	return get[MovableRetiredKeys](ctx, c, "/retired-keys/movable")
}
