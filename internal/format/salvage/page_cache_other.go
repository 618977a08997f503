//go:build !linux

package salvage

func dropFromPageCache(uintptr) {}
