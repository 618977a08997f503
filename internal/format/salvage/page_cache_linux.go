package salvage

import "golang.org/x/sys/unix"

// dropFromPageCache makes the next read of a file ask the disk. That read fills the cache again.
func dropFromPageCache(fd uintptr) { _ = unix.Fadvise(int(fd), 0, 0, unix.FADV_DONTNEED) }
