package config

import (
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestASizeThatLacksItsUnitIsWarnedOf(t *testing.T) {
	for flag, want := range map[string]string{
		"--quota-backend-bytes=8":    `quota-backend-bytes is 8 bytes`,
		"--quota-backend-bytes=8192": `quota-backend-bytes is 8192 bytes`,
		"--max-request-bytes=10":     `max-request-bytes is 10 bytes`,
		"--quota-backend-bytes=8GiB": "", "--quota-backend-bytes=-1": "", "--quota-backend-bytes=0": "",
	} {
		c := testkit.Value(loadAtHome("--name=a", "--data-dir=/d", flag))(t)
		if got := strings.Join(c.Warnings, "\n"); !strings.HasPrefix(got, want) || want == "" && got != "" {
			t.Errorf("%s: %q", flag, got)
		}
	}
}
