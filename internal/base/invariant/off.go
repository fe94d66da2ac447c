//go:build !invariants

package invariant

// On reports whether assertions are compiled in.
const On = false
