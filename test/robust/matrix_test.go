package robust

import (
	"cmp"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"sync"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// matrixSample selects the cells that run by default.
const matrixSample = `^kvd/((wal-150ms|wal-hung|mtu)/leader|restart/isolated|pair/killed-follower.brief-mtu)$`

const (
	// stallLimit is how long the test may go without CPU before its results are in doubt. The
	// test is the members' disk and network, so a stall is a fault of all members.
	stallLimit  = 250 * time.Millisecond
	maxAttempts = 3
)

// A matrixCell is a server under a fault. Its name is like kvd/wal-150ms/leader.
type matrixCell struct {
	server string // kvd or etcd
	fault  matrixFault
}

func (c matrixCell) String() string { return c.server + "/" + c.fault.name }

func (c matrixCell) onEtcd() matrixCell { return matrixCell{"etcd", c.fault} }

func matrixCells() (cells []matrixCell) {
	for _, f := range matrixFaults() {
		cells = append(cells, matrixCell{"kvd", f}, matrixCell{"etcd", f})
	}
	return cells
}

// matrixRuns returns a cell for each run. Runs that are compared are side by side, so that they meet
// the same machine load.
func matrixRuns() (runs []matrixCell) {
	for pair := range slices.Chunk(matrixCells(), 2) {
		runs = append(runs, slices.Repeat(pair, pair[0].fault.runs())...)
	}
	return runs
}

// TestFaultMatrix holds kvd to the limits in matrix_result_test.go under the faults in
// matrix_faults_test.go, and compares it with etcd where both cells run.
//
// KVD_MATRIX is a regular expression that selects cells by name: "." for all, by default a
// sample. If it is set, the results go to .cache/robust/fault-matrix.md in this module.
// KVD_MATRIX_PARALLEL is how many cells run at once.
func TestFaultMatrix(t *testing.T) {
	t.Parallel()
	pattern := os.Getenv("KVD_MATRIX")
	selected := testkit.Value(regexp.Compile(cmp.Or(pattern, matrixSample)))(t)
	var (
		running sync.WaitGroup
		mu      sync.Mutex
		runs    = map[string][]*cellResult{}
	)
	// Cells mostly wait, so they do not take a slot of -parallel each.
	slots := make(chan struct{}, testkit.Number(t, "KVD_MATRIX_PARALLEL", 6))
	for _, cell := range matrixRuns() {
		if !selected.MatchString(cell.String()) {
			continue
		}
		slots <- struct{}{}
		running.Go(func() {
			defer func() { <-slots }()
			result := runCell(t, cell)
			mu.Lock()
			defer mu.Unlock()
			if result != nil {
				runs[cell.String()] = append(runs[cell.String()], result)
			}
		})
	}
	running.Wait()
	results := map[string]*cellResult{}
	for name, all := range runs {
		results[name] = medianResult(all)
	}
	if !slices.ContainsFunc(matrixCells(), func(c matrixCell) bool { return selected.MatchString(c.String()) }) {
		t.Fatalf("no cell matches %s", selected)
	}
	for _, cell := range matrixCells() {
		kvd, etcd := results[cell.String()], results[cell.onEtcd().String()]
		if cell.server == "kvd" && kvd != nil && etcd != nil {
			for _, worse := range kvd.worseThan(etcd, cell.fault) {
				t.Errorf("%s is worse than etcd: %s", cell, worse)
			}
		}
	}
	if pattern != "" {
		path := filepath.Join("..", ".cache", "robust", "fault-matrix.md")
		testkit.Must(t, os.MkdirAll(filepath.Dir(path), 0o755))
		testkit.Must(t, os.WriteFile(path, []byte(matrixTable(results)), 0o644))
	}
}

// runCell runs a cell as a subtest. It returns nil if that was skipped or ended early.
//
// A cell that misses a limit while the machine stalls says nothing about kvd, and is
// repeated. A wrong history or hash always fails the test.
func runCell(t *testing.T, cell matrixCell) (result *cellResult) {
	for attempt, again := 1, true; again; attempt++ {
		result, again = nil, false
		t.Run(cell.String(), func(t *testing.T) {
			result = measureCell(t, cell)
			t.Logf("%s: %s", cell, result)
			if cell.server == "etcd" {
				for _, violation := range result.violations {
					t.Log(violation)
				}
				return
			}
			for _, violation := range result.violations {
				t.Error(violation)
			}
			missed := result.missedLimits(cell.fault)
			again = len(missed) > 0 && result.stalled > stallLimit && attempt < maxAttempts
			if again {
				t.Logf("repeating the cell, since the machine stalled for %s: %q", result.stalled.Round(time.Millisecond), missed)
				return
			}
			for _, limit := range missed {
				t.Errorf("%s: %s", cell, limit)
			}
		})
	}
	return result
}
