package config

import (
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestSizeWithoutUnitCausesWarning(t *testing.T) {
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

// kubeadm up to 1.33 passes the first two flags.
func TestExperimentalFlagsAreAcceptedWithAWarning(t *testing.T) {
	c := testkit.Value(loadAtHome("--name=a", "--data-dir=/d", "--experimental-initial-corrupt-check=false",
		"--experimental-watch-progress-notify-interval=5s", "--experimental-max-learners", "2", "--experimental-stop-grpc-service-on-defrag"))(t)
	if c.Gates.On(InitialCorruptCheck) || !c.Gates.On(StopGRPCServiceOnDefrag) || c.Cluster.MaxLearners != 2 {
		t.Errorf("gates %v, max-learners %d", c.Gates, c.Cluster.MaxLearners)
	}
	testkit.Contains(t, strings.Join(c.Warnings, "\n"), "use --feature-gates=InitialCorruptCheck=false", "use --watch-progress-notify-interval")
}
