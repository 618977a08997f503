// Package failpoint marks the points at which tests interrupt a process, for instance before and
// after each write that must survive a crash. In programs that are built with the tag failpoints, a
// test can stop the process at such a point, or have it kill itself there. In all other programs,
// such as released ones, a point does nothing.
package failpoint
