package grep11

import "tumbler/overload"

// Turns returns the budget for slow operations.
func (s *Server) Turns() *overload.Budget { return s.turns }
