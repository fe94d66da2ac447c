package robust

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"sync"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// matrixSample selects the cells that run by default.
const matrixSample = `^kvd/((wal-150ms|wal-hung|mtu)/leader|restart/isolated|pair/killed-follower.brief-mtu)$`

// A matrixCell is a server under a fault. Its name is like kvd/wal-150ms/leader.
type matrixCell struct {
	server string // kvd, or one of matrixControls
	fault  matrixFault
}

func (c matrixCell) String() string { return c.server + "/" + c.fault.name }

// matrixControls are the servers with which kvd is compared: etcd, and kvd's previous release.
var matrixControls = []string{"etcd", "previous"}

func (c matrixCell) binary(t *testing.T) oracle.Binary {
	switch c.server {
	case "etcd":
		return oracle.Etcd(t)
	case "previous":
		return oracle.Previous(t)
	}
	return oracle.UnderTest(t)
}

// cells returns the cell of kvd, followed by those of the controls.
func (f matrixFault) cells() []matrixCell {
	cells := []matrixCell{{"kvd", f}}
	for _, control := range matrixControls {
		cells = append(cells, matrixCell{control, f})
	}
	return cells
}

// selectedRuns returns n runs of each selected cell. Runs that are compared are side by side, so that
// they meet the same machine load.
func (f matrixFault) selectedRuns(selected *regexp.Regexp, n int) []matrixCell {
	cells := slices.DeleteFunc(f.cells(), func(c matrixCell) bool { return !selected.MatchString(c.String()) })
	return slices.Repeat(cells, n)
}

// matrixResults holds the result of each run, by the name of its cell.
type matrixResults map[string][]*cellResult

// disadvantages returns in what kvd is worse than the controls under a fault.
func (m matrixResults) disadvantages(f matrixFault) (all []string) {
	cells := f.cells()
	for _, control := range cells[1:] {
		for _, worse := range worseInPairs(m[cells[0].String()], m[control.String()], f) {
			all = append(all, fmt.Sprintf("%s is worse than %s %s", cells[0], control.server, worse))
		}
	}
	return all
}

// TestFaultMatrix runs clusters through the faults in matrix_faults_test.go. By default it runs a
// sample of the cells, and checks only what also holds on a busy machine.
//
// KVD_MATRIX is a regular expression that selects cells by name, such as "." for all. These cells are
// timed, which needs an idle machine: kvd must meet the limits in matrix_result_test.go, and is compared
// with each control whose cell runs. The results go to .cache/robust/fault-matrix.md in this module.
// KVD_MATRIX_PARALLEL is how many cells run at once.
//
// The test is not parallel. This process is the disk and the network of its clusters, and their clients
// send at a fixed rate, so it would overload the package's other tests and itself.
func TestFaultMatrix(t *testing.T) {
	pattern := os.Getenv("KVD_MATRIX")
	timed := pattern != ""
	selected := testkit.Value(regexp.Compile(cmp.Or(pattern, matrixSample)))(t)
	var runs []matrixCell
	for _, f := range matrixFaults() {
		runs = append(runs, f.selectedRuns(selected, f.runs())...)
	}
	if len(runs) == 0 {
		t.Fatalf("no cell matches %s", selected)
	}
	results := matrixResults{}
	results.measure(t, runs, timed)
	// Among hundreds of comparisons, some differ by chance. Those get a larger sample; no run is discarded.
	for range 2 {
		runs = nil
		for _, f := range matrixFaults() {
			if worse := results.disadvantages(f); len(worse) > 0 {
				t.Logf("measuring again: %q", worse)
				runs = append(runs, f.selectedRuns(selected, sampleSize)...)
			}
		}
		results.measure(t, runs, timed)
	}
	for _, f := range matrixFaults() {
		for _, worse := range results.disadvantages(f) {
			t.Error(worse)
		}
	}
	if timed {
		path := filepath.Join("..", ".cache", "robust", "fault-matrix.md")
		testkit.Must(t, os.MkdirAll(filepath.Dir(path), 0o755))
		testkit.Must(t, os.WriteFile(path, []byte(matrixTable(results)), 0o644))
	}
}

// measure runs the cells, and adds their results.
func (m matrixResults) measure(t *testing.T, runs []matrixCell, timed bool) {
	var (
		running sync.WaitGroup
		mu      sync.Mutex
	)
	// Cells mostly wait, so they do not take a slot of -parallel each.
	parallel := 3
	if timed {
		parallel = 6
	}
	slots := make(chan struct{}, testkit.Number(t, "KVD_MATRIX_PARALLEL", parallel))
	for _, cell := range runs {
		slots <- struct{}{}
		running.Go(func() {
			defer func() { <-slots }()
			result := runCell(t, cell, timed)
			mu.Lock()
			defer mu.Unlock()
			if result != nil {
				m[cell.String()] = append(m[cell.String()], result)
			}
		})
	}
	running.Wait()
}

// runCell runs a cell as a subtest. It returns nil if that was skipped or ended early.
func runCell(t *testing.T, cell matrixCell, timed bool) (result *cellResult) {
	if !timed && cell.fault.expect.has(keepsLeader) {
		cell.fault = cell.fault.withSlowElections()
	}
	t.Run(cell.String(), func(t *testing.T) {
		result = measureCell(t, cell, timed)
		t.Logf("%s: %s", cell, result)
		if cell.server != "kvd" {
			for _, violation := range result.violations {
				t.Log(violation)
			}
			return
		}
		for _, violation := range result.violations {
			t.Error(violation)
		}
		missed := result.missedGuarantees
		if timed {
			missed = result.missedLimits
		}
		for _, expectation := range missed(cell.fault) {
			t.Errorf("%s: %s", cell, expectation)
		}
	})
	return result
}
