package replica

import (
	"fmt"
	"testing"
	"time"

	"kvd/internal/doctor/symptom"
)

func TestSymptomsDescribeCondition(t *testing.T) {
	slow, hung := DiskCondition{Latency: time.Second, Slow: true}, DiskCondition{Latency: time.Minute, Slow: true, Hung: time.Minute}
	for want, c := range map[string]Condition{
		"[]":                                {WAL: DiskCondition{Latency: time.Second}},
		"[wal-slow database-slow]":          {WAL: slow, Database: slow},
		"[wal-outlier resigned-slow-disk]":  {WAL: slow, Outlier: true, Resigned: ResignSlowDisk},
		"[wal-hung resigned-hung-disk]":     {WAL: hung, Outlier: true, Resigned: ResignHungDisk},
		"[database-hung apply-stalled]":     {Database: hung, ApplyStalled: time.Minute},
		"[commit-stalled]":                  {CommitStalled: time.Minute},
		"[not-receiving]":                   {NotReceiving: time.Minute},
		"[frequent-elections]":              {FrequentElections: true},
		"[cpu-starved]":                     {Starved: true},
		"[resigned-commit-stalled]":         {Resigned: ResignCommitStalled},
		"[wal-slow resigned-apply-stalled]": {WAL: slow, Resigned: ResignApplyStalled},
	} {
		var kinds []symptom.Kind
		for _, s := range c.Symptoms() {
			kinds = append(kinds, s.Kind)
			if parsed, ok := symptom.ParseStatusError(s.StatusError()); !ok || parsed != s {
				t.Errorf("%q is parsed as %q", s, parsed)
			}
		}
		if got := fmt.Sprint(kinds); got != want {
			t.Errorf("%+v: %s, want %s", c, got, want)
		}
	}
}
