package config

import (
	"slices"
	"testing"
)

func TestCommandLineSecretsAreRedacted(t *testing.T) {
	line := []string{
		"kvd", "--name=a", "--discovery-password=p1", "-discovery-password=p2", "--discovery-password", "p3", "--discovery-user", "u:p4",
		"--discovery-password=", "--data-dir", "d", "--discovery-password",
	}
	want := []string{
		"kvd", "--name=a", "--discovery-password=(hidden)", "-discovery-password=(hidden)", "--discovery-password", "(hidden)", "--discovery-user", "(hidden)",
		"--discovery-password=", "--data-dir", "d", "--discovery-password",
	}
	before := slices.Clone(line)
	if got := RedactCommandLine(line); !slices.Equal(got, want) {
		t.Errorf("got  %q\nwant %q", got, want)
	}
	if !slices.Equal(line, before) {
		t.Error("the command line itself was changed")
	}
}
