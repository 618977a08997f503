package kmip

import "time"

func (s *Server) SetTimeout(d time.Duration) { s.timeout = d }
