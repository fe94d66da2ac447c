package main

import (
	"cmp"
	"fmt"
	"io"
	"maps"
	"math"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"kvd/test/bench/harness"
)

// The targets.
const (
	cpuTarget    = 0.5 // of etcd's CPU time
	floorTarget  = 1.3 // of the floor, if that is over half of etcd's CPU time
	growthTarget = 1.3 // of the growth of the store
)

// results are what a run saves.
type results struct {
	Kvd, Reference string // the names of the columns
	Seed           uint64
	Shape          shape
	Small, Large   int
	Took           time.Duration
	Cells          []result
}

// A result is what was measured for a cell.
type result struct {
	Name, Site     string
	Operations     int // in a turn
	IsLinear       bool
	IsExtra        bool                     // etcd lacks it
	Baseline       string                   `json:",omitempty"` // what Reference is, if not the other subject
	Kvd, Reference []sample                 // by round
	Floor          map[string]time.Duration `json:",omitempty"` // the CPU time of its parts, for a turn
	Failure        string                   `json:",omitempty"`

	used map[string]bool // see cellMemory
}

// A sample is the cost of a turn.
type sample struct {
	Elapsed    time.Duration
	CPU        time.Duration // of all servers and commands; includes the two below
	ClientCPU  time.Duration
	GarbageCPU time.Duration
}

func cpuOf(s sample) time.Duration     { return s.CPU }
func clientOf(s sample) time.Duration  { return s.ClientCPU }
func elapsedOf(s sample) time.Duration { return s.Elapsed }

func values(samples []sample, of func(sample) time.Duration) (all []float64) {
	for _, s := range samples {
		all = append(all, float64(of(s)))
	}
	return all
}

// ratio returns the median of the rounds' ratios.
func (r *result) ratio(of func(sample) time.Duration) float64 {
	ratios := values(r.Kvd, of)
	for i, s := range r.Reference {
		ratios[i] /= float64(of(s))
	}
	return harness.Median(ratios)
}

func (r *result) cpuRatio() float64 { return r.ratio(cpuOf) }

// totalRatio compares the CPU time of all rounds together. Unlike the median, it includes work that falls in few rounds.
func (r *result) totalRatio() float64 {
	var kvd, reference time.Duration
	for i := range r.Kvd {
		kvd += r.Kvd[i].CPU
		reference += r.Reference[i].CPU
	}
	return float64(kvd) / float64(reference)
}

// each returns the median for one operation, in nanoseconds.
func (r *result) each(samples []sample, of func(sample) time.Duration) float64 {
	return harness.Median(values(samples, of)) / float64(r.Operations)
}

// floor returns kvd's CPU time over the floor and the floor's largest part, or 0 unless the floor is over half of the
// reference's CPU time.
func (r *result) floor() (ratio float64, largest string) {
	var sum time.Duration
	for _, name := range slices.Sorted(maps.Keys(r.Floor)) {
		sum += r.Floor[name]
		if r.Floor[name] > r.Floor[largest] {
			largest = name
		}
	}
	if float64(sum) <= harness.Median(values(r.Reference, cpuOf))/2 {
		return 0, ""
	}
	return harness.Median(values(r.Kvd, cpuOf)) / float64(sum), largest
}

// growth returns the factors by which the CPU time of a linear cell on the large store exceeds that on the small one, or
// zeros.
func (all *results) growth(r *result) (kvd, reference float64) {
	name := strings.TrimSuffix(r.Name, "large") + "small"
	i := slices.IndexFunc(all.Cells, func(c result) bool { return c.Name == name && c.Failure == "" })
	if !r.IsLinear || i < 0 {
		return 0, 0
	}
	small := &all.Cells[i]
	return r.each(r.Kvd, cpuOf) / small.each(small.Kvd, cpuOf), r.each(r.Reference, cpuOf) / small.each(small.Reference, cpuOf)
}

// misses names the targets that a cell misses.
func (all *results) misses(r *result) (names []string) {
	overFloor, _ := r.floor()
	growth, _ := all.growth(r)
	isNearFloor := overFloor > 0 && overFloor <= floorTarget && r.cpuRatio() <= 1
	if !r.IsExtra && r.cpuRatio() > cpuTarget && !isNearFloor {
		names = append(names, "cpu")
	}
	if !r.IsExtra && r.ratio(elapsedOf) > 1 {
		names = append(names, "time")
	}
	if growth > growthTarget*float64(all.Large)/float64(all.Small) {
		names = append(names, "growth")
	}
	return names
}

func (all *results) print(w io.Writer) error {
	fmt.Fprintf(w, "%s / %s; seed %d: %+v; %d and %d keys; took %v\n",
		all.Kvd, all.Reference, all.Seed, all.Shape, all.Small, all.Large, all.Took)
	var shared, extra, failed []*result
	for i := range all.Cells {
		switch r := &all.Cells[i]; {
		case r.Failure != "":
			failed = append(failed, r)
		case r.IsExtra:
			extra = append(extra, r)
		default:
			shared = append(shared, r)
		}
	}
	if err := all.printTable(w, shared, all.Reference); err != nil {
		return err
	}
	all.printSummary(w, shared)
	if err := all.printTable(w, extra, "baseline"); err != nil {
		return err
	}
	for _, r := range failed {
		fmt.Fprintf(w, "\nFAILED %s: %s\n", r.Name, r.Failure)
	}
	return nil
}

// printTable prints the cells, with the worst CPU ratio first.
func (all *results) printTable(w io.Writer, cells []*result, reference string) error {
	if len(cells) == 0 {
		return nil
	}
	slices.SortFunc(cells, func(a, b *result) int { return cmp.Compare(b.cpuRatio(), a.cpuRatio()) })
	table := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	const header = "cell|CPU|range|rounds|total|time|CPU: %[1]s|%[2]s|client's|time: %[1]s|%[2]s|growth|floor or baseline|misses"
	fmt.Fprintf(table, "\n%s\n", strings.ReplaceAll(fmt.Sprintf(header, all.Kvd, reference), "|", "\t"))
	for _, r := range cells {
		low, high := harness.Pairwise(values(r.Kvd, cpuOf), values(r.Reference, cpuOf))
		client, growth, floor := "", "", r.Baseline
		if own := r.each(r.Kvd, clientOf); own > 0 {
			client = duration(own) + "/" + duration(r.each(r.Reference, clientOf))
		}
		if kvd, reference := all.growth(r); kvd > 0 {
			growth = fmt.Sprintf("%.1f/%.1f", kvd, reference)
		}
		if ratio, largest := r.floor(); ratio > 0 {
			floor = fmt.Sprintf("%.2f of floor (%s)", ratio, largest)
		}
		fmt.Fprintf(table, "%s\t%.2f\t%.2f-%.2f\t%d\t%.2f\t%.2f\t%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s\n",
			r.Name, r.cpuRatio(), low, high, len(r.Kvd), r.totalRatio(), r.ratio(elapsedOf),
			duration(r.each(r.Kvd, cpuOf)), duration(r.each(r.Reference, cpuOf)), client,
			duration(r.each(r.Kvd, elapsedOf)), duration(r.each(r.Reference, elapsedOf)), growth, floor, strings.Join(all.misses(r), ","))
	}
	return table.Flush()
}

func (all *results) printSummary(w io.Writer, cells []*result) {
	if len(cells) == 0 {
		return
	}
	for _, figure := range []struct {
		name string
		of   func(*result) float64
	}{
		{"CPU", (*result).cpuRatio},
		{"total CPU", (*result).totalRatio},
		{"time", func(r *result) float64 { return r.ratio(elapsedOf) }},
	} {
		var ratios []float64
		var logarithms float64
		for _, r := range cells {
			ratios = append(ratios, figure.of(r))
			logarithms += math.Log(figure.of(r))
		}
		slices.Sort(ratios)
		tail := len(ratios) / 20
		fmt.Fprintf(w, "\n%s: geometric mean %.3f; 90%% of the cells are between %.2f and %.2f",
			figure.name, math.Exp(logarithms/float64(len(cells))), ratios[tail], ratios[len(ratios)-1-tail])
	}
	missing := slices.DeleteFunc(slices.Clone(cells), func(r *result) bool { return len(all.misses(r)) == 0 })
	fmt.Fprintf(w, "\n%d of %d cells miss a target\n", len(missing), len(cells))
}

// duration formats nanoseconds with about three digits.
func duration(ns float64) string {
	switch {
	case ns < 999.5e3:
		return fmt.Sprintf("%.3gµs", ns/1e3)
	case ns < 999.5e6:
		return fmt.Sprintf("%.3gms", ns/1e6)
	}
	return fmt.Sprintf("%.3gs", ns/1e9)
}
