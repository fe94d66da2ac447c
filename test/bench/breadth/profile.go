package main

import (
	"context"
	"debug/elf"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"
)

// saveProfiles repeats kvd's turn while its servers record a CPU profile, which therefore slows no measured turn. The
// commands of the first repetition run under perf. A cell that needs a new server for each turn gets only one.
func (b *bench) saveProfiles(ctx context.Context, c cell, memory *cellMemory) (err error) {
	if c.spoils {
		b.kvd.discard()
	}
	path := filepath.Join(b.profile, strings.ReplaceAll(c.id(), "/", "_"))
	var downloads sync.WaitGroup
	var errs []error // of the downloads
	var end time.Time
	for round := 1; err == nil && (round == 1 || time.Now().Before(end) && !c.spoils && !c.site.restarted); round++ {
		b.turns++
		clear(memory.agreed)
		t := b.newTurn(c, memory, b.kvd, round)
		t.isProfiling = true
		if round == 1 {
			t.perfPath = path
			t.onTiming = func() {
				servers := t.servers()
				errs = make([]error, len(servers))
				for i, p := range servers {
					if p.Name != viaGateway { // It serves no profiles.
						end = time.Now().Add(b.profileTime)
						download := b.newTurn(c, memory, b.kvd, 1).at(p).as(b.kvd.live.root)
						downloads.Go(func() { errs[i] = download.within(ctx, func(t *turn) { t.saveProfile(path) }) })
					}
				}
				time.Sleep(20 * time.Millisecond) // The profiles begin.
			}
		}
		err = t.play(ctx, c.run)
	}
	downloads.Wait()
	return errors.Join(err, errors.Join(errs...))
}

// saveProfile records a profile of the turn's server, in a file whose name begins with path.
func (t *turn) saveProfile(path string) {
	profile := t.get(fmt.Sprintf("/debug/pprof/profile?seconds=%.0f", math.Ceil(t.bench.profileTime.Seconds())))
	t.must(os.WriteFile(path+"."+t.server.Name+".pprof", profile, 0o644))
}

// underPerf returns the command line that runs another one and records its profile. Commands serve no profiles.
func (t *turn) underPerf(line []string) []string {
	binary, err := elf.Open(line[0])
	t.must(err)
	defer binary.Close() //nolint:errcheck // it was only read
	if binary.Section(".symtab") == nil {
		fmt.Fprintf(os.Stderr, "%s is stripped, so its profile has no function names; build it with \"make LDFLAGS=\"\n", line[0])
	}
	t.commands++
	output := fmt.Sprintf("--output=%s.%d.perf", t.perfPath, t.commands)
	return append([]string{"perf", "record", "--quiet", "-g", "--event=cpu-clock", "--freq=10000", "--no-buildid", output, "--"}, line...)
}
