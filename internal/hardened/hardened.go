// Package hardened forwards to testkit.
package hardened

import "kvd/internal/testkit"

type (
	// Rule is testkit's.
	Rule = testkit.SyscallRule
	// Argument is testkit's.
	Argument = testkit.SyscallArgument
)

// Do is testkit.FailSyscalls.
var Do = testkit.FailSyscalls
