package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"time"

	"kvd/test/bench/harness"
	"kvd/test/oracle"
)

const transferName = "transfer"

// transfers measures kvctl's export and import with each subject, if -kvctl is given.
func (b *benchmark) transfers(ctx context.Context) error {
	for round := 1; round <= b.options.rounds && b.options.kvctl != ""; round++ {
		for _, sub := range b.results.Subjects {
			m, err := b.transfer(ctx, sub)
			if err := b.record(ctx, measurement{transferName, sub.Name, round, m, ""}, err); err != nil {
				return err
			}
		}
	}
	return nil
}

// transfer exports the keys of one server, imports them into an empty one, and compares the result
// with the file.
func (b *benchmark) transfer(ctx context.Context, sub *subject) (metrics, error) {
	dir, err := os.MkdirTemp(b.dir, "transfer-")
	if err != nil {
		return nil, err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	file, err := os.Create(filepath.Join(dir, "keys.jsonl"))
	if err != nil {
		return nil, err
	}
	defer file.Close()
	keys := space{prefix: "/registry/pods/transfer/pod-", n: b.options.transferKeys, bytes: 256}
	m := metrics{"transferred": float64(keys.n)}
	err = withEmptyServer(ctx, sub, dir, func(p *process) error {
		if err := fill(ctx, p.addr, keys); err != nil {
			return err
		}
		return b.timeKvctl(ctx, p, m, file, "export", keys.prefix)
	})
	if err != nil {
		return nil, err
	}
	return m, withEmptyServer(ctx, sub, dir, func(p *process) error {
		var out bytes.Buffer
		if err := b.timeKvctl(ctx, p, m, &out, "import", file.Name()); err != nil {
			return err
		}
		if !bytes.HasPrefix(out.Bytes(), fmt.Appendf(nil, "%d created", keys.n)) {
			return fmt.Errorf("import of %d keys: %s", keys.n, &out)
		}
		return b.timeKvctl(ctx, p, m, io.Discard, "diff", "file:"+file.Name(), keys.prefix)
	})
}

func withEmptyServer(ctx context.Context, sub *subject, parent string, do func(*process) error) error {
	dir, err := os.MkdirTemp(parent, sub.Name+"-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	p, err := sub.serve(ctx, dir, false)
	if err != nil {
		return err
	}
	defer p.Kill()
	return do(p)
}

// timeKvctl runs a command of kvctl, and records its wall time, CPU time and peak memory. It polls
// VmHWM, because the peak that wait4 reports includes this process's memory from before the exec.
func (b *benchmark) timeKvctl(ctx context.Context, p *process, m metrics, out io.Writer, args ...string) error {
	var errs bytes.Buffer
	cmd := exec.CommandContext(ctx, b.options.kvctl, append(args, "--endpoints="+p.addr, "--command-timeout=1m")...)
	cmd.Env = append(oracle.Environment(), "TMPDIR="+b.dir)
	cmd.Stdout, cmd.Stderr = out, &errs
	start := time.Now()
	if err := cmd.Start(); err != nil {
		return err
	}
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	for name := args[0]; ; {
		select {
		case err := <-ended:
			m[name+"_s"] = time.Since(start).Seconds()
			if err != nil {
				return errors.Join(fmt.Errorf("kvctl %s: %s", name, &errs), err)
			}
			m[name+"_cpu_s"] = (cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()).Seconds()
			return nil
		case <-time.After(20 * time.Millisecond):
			if memory, err := harness.MemoryOf(cmd.Process.Pid); err == nil { // It fails once the process has ended.
				m[name+"_peak_mb"] = float64(memory.Peak) / 1e6
			}
		}
	}
}

func (m *measurement) transferSummary() string {
	text := fmt.Sprintf("%.0f keys", m.Metrics["transferred"])
	for _, name := range []string{"export", "import", "diff"} {
		text += fmt.Sprintf(", %s %s (CPU %s) in %s", name,
			figure("_s", m.Metrics[name+"_s"]), figure("_s", m.Metrics[name+"_cpu_s"]), figure("_mb", m.Metrics[name+"_peak_mb"]))
	}
	return text
}
