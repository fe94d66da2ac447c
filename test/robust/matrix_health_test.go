package robust

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os/exec"
	"slices"
	"sync"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	probeInterval  = time.Second
	probeTimeout   = 3 * time.Second
	doctorTimeout  = 2 * time.Second // for each round of its requests
	doctorInterval = 2 * time.Second
)

// A healthMonitor finds out how soon an operator learns of a fault.
type healthMonitor struct {
	*cluster
	level    reportLevel
	kvctl    string          // empty for etcd, which has only its health endpoints
	baseline []doctorFinding // those of the healthy cluster
}

type doctorFinding struct{ Severity, Check, Found string }

// newHealthMonitor must be called while the cluster is healthy.
func newHealthMonitor(c *cluster, cell matrixCell) *healthMonitor {
	h := &healthMonitor{cluster: c, level: cell.fault.report}
	if cell.server != "etcd" {
		h.kvctl = oracle.Kvctl(c.t).Path
		testkit.Retry(c.t, "doctor finds no problem before the fault", func(context.Context) (err error) {
			h.baseline, err = h.doctor(c.t.Context(), 0, recoveryTimeout/4)
			if slices.ContainsFunc(h.baseline, func(f doctorFinding) bool { return f.Severity == "problem" }) {
				return fmt.Errorf("it finds %v", h.baseline)
			}
			return err
		})
	}
	return h
}

// watch takes faultDuration, and returns when and by what the fault was first reported,
// or forever. It runs doctor on the host of the member given. With awaitReport, it continues
// until there is a report, and fails the test if none comes.
func (h *healthMonitor) watch(doctorAt int, awaitReport bool) (after time.Duration, by string) {
	limit := faultDuration
	if awaitReport {
		limit = recoveryTimeout
	}
	begin := time.Now()
	ctx, cancel := context.WithTimeout(h.t.Context(), limit)
	defer cancel()
	after = forever
	var first sync.Once
	report := func(source, detail string) {
		if ctx.Err() == nil {
			first.Do(func() {
				after, by = time.Since(begin), source
				h.t.Logf("reported by %s: %s", source, detail)
				cancel()
			})
		}
	}
	var monitors sync.WaitGroup
	for i := range h.Members {
		for _, path := range []string{"/readyz", "/health"} {
			monitors.Go(func() { report(path, h.waitProbeFails(ctx, i, path)) })
		}
	}
	// A run of doctor can take several timeouts. Runs overlap, since a few in a row could miss an intermittent fault.
	for h.kvctl != "" && waited(ctx, doctorInterval) {
		monitors.Go(func() {
			if finding, ok := h.newFinding(ctx, doctorAt); ok {
				report("doctor", fmt.Sprint(finding))
			}
		})
	}
	monitors.Wait()
	if awaitReport && after == forever {
		h.t.Errorf("the fault was not reported within %s", limit)
	}
	time.Sleep(faultDuration - time.Since(begin))
	return after, by
}

// waitProbeFails waits for two failures in a row, since any election can cause one.
func (h *healthMonitor) waitProbeFails(ctx context.Context, member int, path string) (detail string) {
	for failures := 0; failures < 2 && waited(ctx, probeInterval); {
		probe, cancel := context.WithTimeout(ctx, probeTimeout)
		status, body, err := h.Members[member].Get(probe, path)
		cancel()
		failures++
		if status == http.StatusOK {
			failures = 0
		}
		detail = fmt.Sprintf("member %d: %d %q, %v", member, status, body, err)
	}
	return detail
}

// newFinding runs doctor, and returns a finding of the required level that the healthy cluster did not have.
func (h *healthMonitor) newFinding(ctx context.Context, member int) (doctorFinding, bool) {
	findings, err := h.doctor(ctx, member, doctorTimeout)
	if err != nil && ctx.Err() == nil {
		h.t.Log(err)
	}
	for _, f := range findings {
		if !slices.Contains(h.baseline, f) && (f.Severity == "problem" || f.Severity == "warning" && h.level < reportProblem) {
			return f, true
		}
	}
	return doctorFinding{}, false
}

func (h *healthMonitor) doctor(ctx context.Context, member int, timeout time.Duration) (findings []doctorFinding, err error) {
	args := append(h.Net.Hosts[member].Enter(), h.kvctl, "doctor",
		"--write-out=json", "--command-timeout="+timeout.String(), "--endpoints="+h.Members[member].ClientURL)
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	cmd.Env = append(oracle.Environment(), oracle.LowCPUEnv()...)
	out, exit := cmd.Output() // The exit code is 1 if there is a problem.
	if err := json.Unmarshal(out, &findings); err != nil {
		return nil, fmt.Errorf("doctor printed %q: %w", out, errors.Join(exit, err))
	}
	return findings, nil
}

// waited waits, and returns false if the context ends first.
func waited(ctx context.Context, d time.Duration) bool {
	select {
	case <-ctx.Done():
		return false
	case <-time.After(d):
		return true
	}
}
