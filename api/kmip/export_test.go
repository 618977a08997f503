package kmip

import (
	"time"

	"tumbler/overload"
)

func (s *Server) SetTimeout(d time.Duration) { s.timeout = d }

// Requests returns the limiter of the server.
func (s *Server) Requests() *overload.RequestLimiter { return s.config.Requests }
