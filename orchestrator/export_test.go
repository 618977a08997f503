package orchestrator

import "context"

// QuietCheck returns the function with which Run decides that it need not look for work.
func (s *Service) QuietCheck() func(context.Context) bool { return (&distributor{Service: s}).isQuiet }

// DerivedID lets tests compute ids as anybody can.
var DerivedID = derivedID
