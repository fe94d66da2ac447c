package main

import (
	"bytes"
	"os"
	"testing"

	"github.com/google/pprof/profile"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

func TestKvdHasTheFunctionsOfEverySerialStage(t *testing.T) {
	binary := testkit.Value(os.ReadFile(oracle.Kvd(t).Path))(t)
	for _, stage := range serialStages() {
		for _, name := range stage.functions {
			if !bytes.Contains(binary, []byte(name+"\x00")) {
				t.Errorf("kvd has no function %s", name)
			}
		}
	}
}

func TestWorkThatTheAppenderTakesOverCountsForItsOwnStage(t *testing.T) {
	var sample profile.Sample
	for _, name := range []string{"(*applier).execute", "(*applier).runTasks", "(*appender).run"} { // from the leaf to the root
		function := &profile.Function{Name: "kvd/internal/replica." + name}
		sample.Location = append(sample.Location, &profile.Location{Line: []profile.Line{{Function: function}}})
	}
	if got := innermostStage(serialStages(), &sample); got != applyCPU {
		t.Errorf("the sample counts as %q", got)
	}
}

func TestCeilingIsSetByTheSlowestStageOrByTheCores(t *testing.T) {
	m := metrics{loopCPU: 2, walCPU: 3, applyCPU: 5, flushCPU: 4, leaderCPU: 128}
	for _, c := range []struct {
		cores int
		alone bool
		want  float64
	}{{16, false, 125_000}, {64, false, 200_000}, {64, true, 100_000}} {
		if got := m.ceiling(c.cores, c.alone); got != c.want {
			t.Errorf("%+v: got %v", c, got)
		}
	}
}
