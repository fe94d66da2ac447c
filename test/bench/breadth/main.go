// Command breadth compares the CPU time and elapsed time of kvd and etcd for every RPC and command, through every
// interface, and checks each answer. rows.go has the table, and ../README.md describes the method.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"regexp"
	"slices"
	"syscall"
	"time"
)

// options are the command line.
type options struct {
	kvdPath, kvctl         string
	etcd, etcdctl, etcdutl string
	base                   string
	noise, list            bool
	only, skip             string
	seed                   uint64
	small, large           int
	rounds                 int
	limit                  time.Duration
	dir, out, from         string
	profile                string
	profileTime            time.Duration
}

func main() {
	var o options
	flag.StringVar(&o.kvdPath, "kvd", "", "kvd's `binary`")
	flag.StringVar(&o.kvctl, "kvctl", "", "kvctl's `binary` (default: next to kvd)")
	flag.StringVar(&o.etcd, "etcd", "", "etcd's `binary`")
	flag.StringVar(&o.etcdctl, "etcdctl", "", "etcdctl's `binary`")
	flag.StringVar(&o.etcdutl, "etcdutl", "", "etcdutl's `binary`")
	flag.StringVar(&o.base, "base", "", "an earlier `binary` of kvd, with its kvctl next to it, which takes etcd's place")
	flag.BoolVar(&o.noise, "noise", false, "compare etcd with itself")
	flag.BoolVar(&o.list, "list", false, "measure nothing: print the names of the selected cells")
	flag.StringVar(&o.only, "only", "", "select the cells whose name, ROW/INTERFACE/SITE, matches this `regexp`")
	flag.StringVar(&o.skip, "skip", "^$", "omit the cells whose name matches this `regexp`")
	flag.Uint64Var(&o.seed, "seed", 1, "chooses the keys, the values and their sizes")
	flag.IntVar(&o.small, "small", 20_000, "`keys` in the small store")
	flag.IntVar(&o.large, "large", 200_000, "`keys` in the large store")
	flag.IntVar(&o.rounds, "rounds", 3, "turns of each server at each cell")
	flag.DurationVar(&o.limit, "limit", 7*time.Minute, "give slow cells fewer rounds, so that the run takes about this long at most")
	flag.StringVar(&o.dir, "dir", "/var/tmp", "where to create, and later remove, the `directory` for the data")
	flag.StringVar(&o.out, "out", "", "save the results of every round in this `file`, as JSON")
	flag.StringVar(&o.from, "from", "", "measure nothing: print the results in this `file`")
	flag.StringVar(&o.profile, "profile", "", "save CPU profiles of kvd's servers and commands for each cell in this `directory`")
	flag.DurationVar(&o.profileTime, "profile-time", 3*time.Second, "the length of a profile")
	flag.Parse()
	if err := run(o); err != nil {
		fmt.Fprintln(os.Stderr, "breadth:", err)
		os.Exit(1)
	}
}

func run(o options) error {
	if flag.NArg() > 0 || o.rounds < 1 || o.small < 200 || o.large < o.small {
		return errors.New("want no arguments, and at least -rounds 1, -small 200 and as many keys for -large")
	}
	var all results
	if o.from != "" {
		data, err := os.ReadFile(o.from)
		if err == nil {
			err = json.Unmarshal(data, &all)
		}
		if err != nil {
			return err
		}
		return all.print(os.Stdout)
	}
	selected, err := o.cells()
	if err != nil {
		return err
	}
	if o.list {
		for _, c := range selected {
			fmt.Println(c.id())
		}
		return nil
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM, os.Interrupt)
	defer stop()
	if err := o.measure(ctx, selected, &all); err != nil {
		return err
	}
	err = errors.Join(all.print(os.Stdout), ctx.Err())
	if o.out != "" {
		data, failed := json.Marshal(all)
		err = errors.Join(err, failed, os.WriteFile(o.out, data, 0o644))
	}
	if slices.ContainsFunc(all.Cells, func(r result) bool { return r.Failure != "" }) {
		err = errors.Join(err, errors.New("some cells have failed; see above"))
	}
	return err
}

// cells returns the selected cells.
func (o *options) cells() ([]cell, error) {
	only, errOnly := regexp.Compile(o.only)
	skip, errSkip := regexp.Compile(o.skip)
	if err := errors.Join(errOnly, errSkip); err != nil {
		return nil, err
	}
	selected := slices.DeleteFunc(cells(), func(c cell) bool {
		return !only.MatchString(c.id()) || skip.MatchString(c.id()) || o.noise && c.baseline.run != nil
	})
	if len(selected) == 0 {
		return nil, errors.New("no cell is selected; -list prints their names")
	}
	return selected, nil
}

// subjects returns the programs to compare, and names them in the results.
func (o *options) subjects(all *results) (kvd, reference programs, err error) {
	all.Kvd, all.Reference = "kvd", "etcd"
	kvd = programs{server: o.kvdPath, ctl: cmp.Or(o.kvctl, filepath.Join(filepath.Dir(o.kvdPath), "kvctl")), utl: o.kvdPath}
	reference = programs{server: o.etcd, ctl: o.etcdctl, utl: o.etcdutl, isEtcd: true}
	switch {
	case o.noise:
		all.Kvd, kvd = "etcd", reference
	case o.base != "":
		all.Reference, reference = "base", programs{server: o.base, ctl: filepath.Join(filepath.Dir(o.base), "kvctl"), utl: o.base}
	}
	for _, path := range []*string{&kvd.server, &kvd.ctl, &kvd.utl, &reference.server, &reference.ctl, &reference.utl} {
		if _, err := os.Stat(*path); err != nil {
			return kvd, reference, fmt.Errorf("%w; give -kvd, and either -base or -etcd, -etcdctl and -etcdutl", err)
		}
		if *path, err = filepath.Abs(*path); err != nil { // Each process has its own working directory.
			break
		}
	}
	return kvd, reference, err
}

// measure adds the results of the cells to all, until ctx is done.
func (o *options) measure(ctx context.Context, selected []cell, all *results) error {
	kvd, reference, err := o.subjects(all)
	if err == nil && o.profile != "" {
		o.profile, err = filepath.Abs(o.profile)
		err = errors.Join(err, os.MkdirAll(o.profile, 0o755))
	}
	parent, errDir := filepath.Abs(o.dir)
	if err := errors.Join(err, errDir); err != nil {
		return err
	}
	work, err := os.MkdirTemp(parent, "kvd-breadth-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(work) }()
	b, err := newBench(*o, work, kvd, reference)
	if err != nil {
		return err
	}
	defer b.close()
	all.Seed, all.Shape, all.Small, all.Large = o.seed, newShape(o.seed), o.small, o.large
	began := time.Now()
	for i, c := range selected {
		at := time.Now()
		r := b.measure(ctx, c, allowance(o.limit-time.Since(began), selected[i:]))
		if ctx.Err() != nil {
			break
		}
		all.Cells = append(all.Cells, r)
		outcome := "FAILED: " + r.Failure
		if r.Failure == "" {
			outcome = fmt.Sprintf("CPU %.2f, time %.2f", r.cpuRatio(), r.ratio(elapsedOf))
		}
		fmt.Fprintf(os.Stderr, "%3d/%d %5.1fs  %-44s %s\n", i+1, len(selected), time.Since(at).Seconds(), r.Name, outcome)
	}
	all.Took = time.Since(began).Round(time.Second)
	return nil
}

// allowance returns the first cell's part of the time that is left. Most cells use much less than an equal part, so each may
// take twice that.
func allowance(left time.Duration, cells []cell) time.Duration {
	weight := func(c cell) time.Duration {
		if c.linear && c.site.large {
			return 3
		}
		return 1
	}
	var sum time.Duration
	for _, c := range cells {
		sum += weight(c)
	}
	return min(left, 2*left*weight(cells[0])/sum)
}
