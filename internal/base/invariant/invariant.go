// Package invariant provides assertions that are too expensive for production. The build tag
// "invariants" enables them, and they cost nothing without it. They are not error handling: a
// failed Check indicates a bug in kvd and panics. Any package may use this one.
package invariant

import "fmt"

// Check panics with the formatted message if ok is false and invariants are enabled. Guard
// expensive conditions with On, so that they are not evaluated without the build tag:
//
//	if invariant.On {
//		invariant.Check(sorted(keys), "keys out of order: %q", keys)
//	}
func Check(ok bool, format string, args ...any) {
	if On && !ok {
		panic("invariant: " + fmt.Sprintf(format, args...))
	}
}
