package oracle

import (
	"testing"

	"kvd/internal/testkit"
)

// FreeAddress is testkit's.
func FreeAddress(t testing.TB) string { return testkit.FreeAddress(t) }
