// Package testseed forwards to testkit.
package testseed

import "kvd/internal/testkit"

// Variable is the one that testkit.Seed reads.
const Variable = "KVD_TEST_SEED"

// See testkit.
var (
	First = testkit.FirstSeed
	New   = testkit.SeedFrom
)
