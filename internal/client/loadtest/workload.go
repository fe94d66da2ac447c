package loadtest

import (
	"context"
	"time"
)

const (
	// PerfDuration is how long "check perf" writes.
	PerfDuration = 60 * time.Second
	perfKeyBytes = 256
	perfValBytes = 1024

	// ScalePairBytes is the size of each key-value pair that "check datascale" writes.
	ScalePairBytes = scaleKeyBytes + scaleValBytes
	scaleKeyBytes  = 512
	scaleValBytes  = 512
)

// Workload is the size of a load test.
type Workload struct {
	Clients         int
	WritesPerSecond int // for "check perf"
	Keys            int // for "check datascale"
}

// WorkloadNamed returns the workload that a value of --load selects. It reports whether the name is known.
func WorkloadNamed(name string) (Workload, bool) {
	switch name {
	case "s", "small":
		return Workload{50, 150, 10_000}, true
	case "m", "medium":
		return Workload{200, 1000, 100_000}, true
	case "l", "large":
		return Workload{500, 8000, 1_000_000}, true
	case "xl", "xLarge":
		return Workload{1000, 15000, 3_000_000}, true
	}
	return Workload{}, false
}

// Perf writes under prefix at the workload's rate for PerfDuration. progress receives the elapsed time.
func (all Clients) Perf(ctx context.Context, load Workload, prefix string, progress func(time.Duration)) *Result {
	tokens := Paced(ctx, load.WritesPerSecond, PerfDuration, load.Clients, progress)
	return all.Write(ctx, tokens, prefix, perfKeyBytes, perfValBytes, func() {})
}

// Scale writes the workload's number of keys under prefix, and calls onWrite after each put.
func (all Clients) Scale(ctx context.Context, load Workload, prefix string, onWrite func()) *Result {
	return all.Write(ctx, Fixed(ctx, load.Keys), prefix, scaleKeyBytes, scaleValBytes, onWrite)
}
