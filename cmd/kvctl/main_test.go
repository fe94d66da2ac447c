package main

import (
	"os"
	"testing"

	"github.com/spf13/cobra"

	"kvd/internal/testkit"
)

// asKvctl makes the test binary act as kvctl, so that tests can run kvctl as a process without
// building it.
const asKvctl = "KVCTL_TEST_MAIN"

func TestMain(m *testing.M) {
	version, commit = "0.0.0-dev", "unknown" // fixed values, independent of the release
	if os.Getenv(asKvctl) != "" {
		os.Unsetenv(asKvctl)
		main()
	}
	cobra.EnablePrefixMatching = true // as main does
	version = "0.0.0-dev"             // the version in the golden files
	testkit.ResetSignalsInChildren()
	os.Exit(m.Run())
}
