// Package memlimit keeps the process within the memory that is available to it. It finds the limit
// (cgroups, GOMEMLIMIT, the host's memory), divides it among the consumers, and tunes the Go runtime.
package memlimit
