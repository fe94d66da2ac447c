package daemon

import (
	"testing"
	"time"

	"kvd/internal/replica"
)

func TestStartupStatusNamesWhatItWaitsFor(t *testing.T) {
	for _, c := range []struct {
		status replica.Status
		first  uint64
		want   string
	}{
		{replica.Status{Commit: 300, Applied: 100}, 100, "replaying the log, 0 %"},
		{replica.Status{Commit: 300, Applied: 299}, 100, "replaying the log, 99 %"},
		{replica.Status{Commit: 300, Applied: 300}, 100, "waiting for a leader"},
		{replica.Status{Commit: 300, Applied: 300, Leader: 7}, 100, "publishing this member to the cluster"},
		{replica.Status{}, 0, "waiting for a leader"},
	} {
		if got := waitingFor(c.status, c.first); got != c.want {
			t.Errorf("%+v: %q, want %q", c.status, got, c.want)
		}
	}
}

func TestTheStatusLineShowsTheWorstSymptom(t *testing.T) {
	slow := replica.DiskCondition{Slow: true, Latency: time.Second}
	for want, c := range map[string]replica.Condition{
		"leader":                                {},
		"leader; slow disk: WAL writes take 1s": {WAL: slow},
		"DEGRADED: slow disk: WAL writes take 1s, at least ten times as long as on the other voters; leader": {WAL: slow, Outlier: true},
		"CANNOT WRITE: no committed entry has been applied for 9s; leader":                                   {WAL: slow, ApplyStalled: 9 * time.Second},
	} {
		if got := withSymptom("leader", c.Symptoms()); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
}
