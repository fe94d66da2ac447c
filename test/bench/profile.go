package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/google/pprof/profile"

	"kvd/test/bench/harness"
)

// profiler fetches profiles from the servers under load. An empty directory
// means that it does nothing. Its failures are printed and end nothing.
type profiler struct {
	dir   string
	round int
	log   io.Writer
}

func (f profiler) on() bool { return f.dir != "" }

// begin fetches a CPU profile for the length of a workload; the function that
// it returns waits until it has come.
func (f profiler) begin(p *process, workload string, d time.Duration) (wait func()) {
	if !f.on() {
		return func() {}
	}
	var fetch sync.WaitGroup
	seconds := max(1, int(d.Seconds()))
	fetch.Go(func() {
		f.fetch(p, fmt.Sprintf("profile?seconds=%d", seconds), workload, "cpu")
	})
	return fetch.Wait
}

// heap fetches what the server holds and what it has allocated.
func (f profiler) heap(p *process, workload string) {
	if f.on() {
		f.fetch(p, "heap", workload, "heap")
	}
}

// file returns the name under which a profile is stored.
func (f profiler) file(p *process, workload, kind string) string {
	who := p.subject.Name
	if p.role != "" {
		who += "-" + p.role
	}
	return filepath.Join(f.dir, fmt.Sprintf("%s-%s-%d.%s.pprof", who, workload, f.round, kind))
}

func (f profiler) fetch(p *process, what, workload, kind string) {
	if err := harness.Download("http://"+p.addr+"/debug/pprof/"+what, f.file(p, workload, kind)); err != nil {
		fmt.Fprintf(f.log, "no profile: %v\n", err)
	}
}

// mergeProfiles merges the profiles and omits the path of the profiled binary, because the compiler needs
// only functions and lines.
func mergeProfiles(into, pattern string) error {
	names, err := filepath.Glob(pattern)
	if err != nil {
		return err
	}
	all := make([]*profile.Profile, len(names))
	for i, name := range names {
		data, err := os.ReadFile(name)
		if err != nil {
			return err
		}
		if all[i], err = profile.ParseData(data); err != nil {
			return fmt.Errorf("read %s: %w", name, err)
		}
	}
	merged, err := profile.Merge(all)
	if err != nil {
		return fmt.Errorf("merge %s: %w", pattern, err)
	}
	for _, m := range merged.Mapping {
		m.File = ""
	}
	f, err := os.Create(into)
	if err != nil {
		return err
	}
	return errors.Join(merged.Write(f), f.Close())
}
