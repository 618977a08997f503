package grep11

import (
	"time"

	"tumbler/overload"
)

// Turns returns the budget for slow operations.
func (s *Server) Turns() *overload.Budget { return s.turns }

// SetReadTimeout changes how long the message of a call may take to arrive. Call it before Serve.
func (s *Server) SetReadTimeout(d time.Duration) { s.readTimeout = d }
