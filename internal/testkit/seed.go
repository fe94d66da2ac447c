package testkit

import (
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
)

// FirstSeed returns the first seed of a randomized test that runs several. It is 1,
// so that a run judges a change and not its luck; "make explore" sets KVD_TEST_EXPLORE
// and gets a new one each time.
func FirstSeed() uint64 {
	if os.Getenv("KVD_TEST_EXPLORE") == "" {
		return 1
	}
	return uint64(rand.Uint32()) // short enough to be typed, and an int everywhere
}

// Seed returns the seed of a randomized test: KVD_TEST_SEED if it is set, else
// FirstSeed. It logs how to repeat the run.
func Seed(t testing.TB) uint64 {
	t.Helper()
	return SeedFrom(t, "KVD_TEST_SEED")
}

// SeedFrom is Seed for a test that has an environment variable of its own.
func SeedFrom(t testing.TB, variable string) uint64 {
	t.Helper()
	seed := FirstSeed()
	if text := os.Getenv(variable); text != "" {
		var err error
		if seed, err = strconv.ParseUint(text, 10, 64); err != nil {
			t.Fatalf("%s: %v", variable, err)
		}
	}
	t.Logf("%s=%d repeats this run", variable, seed)
	return seed
}

// Number returns the number in a variable of the environment, or otherwise if it is not set.
func Number(t testing.TB, variable string, otherwise int) int {
	t.Helper()
	if text := os.Getenv(variable); text != "" {
		return Value(strconv.Atoi(text))(t)
	}
	return otherwise
}
