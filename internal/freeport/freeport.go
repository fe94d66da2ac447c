// Package freeport forwards to testkit.
package freeport

import "kvd/internal/testkit"

// See testkit.
var (
	Address = testkit.FreeAddress
	Next    = testkit.ReserveAddress
)
