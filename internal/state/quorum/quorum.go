// Package quorum holds the rules for the size of a quorum and for the choice of a leader's successor. It
// imports nothing else in kvd, so that the state machine and kvctl can both use it.
package quorum

import "slices"

// Size returns how many of a cluster's voters must agree. No other code computes a quorum.
func Size(voters int) int { return voters/2 + 1 }

// CanElect reports whether the available voters, of the given total, can elect a leader: one of them must be linked
// to a quorum. Every member must count as linked to itself.
func CanElect[M any](voters int, available []M, linked func(a, b M) bool) bool {
	return slices.ContainsFunc(available, func(candidate M) bool { return Reach(candidate, available, linked) >= Size(voters) })
}

// Successor returns the candidate that should become the next leader, or the zero value if there is no
// candidate. No other code chooses a successor.
//
// A member that is not linked to the leader serves nothing. The candidate that is linked to the most members
// therefore wins, and reachesAll reports whether it is linked to all of them. Among equals, the greatest
// according to compare wins. Every member must count as linked to itself.
func Successor[M any](candidates, members []M, linked func(a, b M) bool, compare func(a, b M) int) (best M, reachesAll bool) {
	bestReach := -1
	for _, candidate := range candidates {
		reach := Reach(candidate, members, linked)
		if reach > bestReach || reach == bestReach && compare(candidate, best) > 0 {
			best = candidate
			bestReach = reach
		}
	}
	return best, bestReach == len(members)
}

// Reach returns the number of members that a candidate is linked to.
func Reach[M any](candidate M, members []M, linked func(a, b M) bool) (reach int) {
	for _, m := range members {
		if linked(candidate, m) {
			reach++
		}
	}
	return reach
}
