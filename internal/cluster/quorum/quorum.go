// Package quorum holds the rule for the size of a quorum. It imports nothing, so that the state machine
// and kvctl can both use it.
package quorum

// Size returns how many of a cluster's voters must agree. No other code computes a quorum.
func Size(voters int) int { return voters/2 + 1 }
