package orchestrator

// DerivedID lets tests compute ids as anybody can.
var DerivedID = derivedID
