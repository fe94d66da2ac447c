//go:build simulator

package cluster

import (
	"encoding/json"
	"os"
	"runtime"
	"runtime/metrics"
	"syscall"
	"testing"
	"testing/cryptotest"
	"testing/synctest"
	"time"
	"unsafe"

	"kvd/internal/sim/kernel"
	"kvd/internal/sim/plan"
	"kvd/internal/testkit"
)

// Main is the main function of a binary that package toolchain builds. It reads a plan from
// standard input, and writes the timeline, its details and the result to the descriptors 3, 4 and 5.
func Main(t *testing.T, programs Programs) {
	var p plan.Plan
	testkit.Must(t, json.NewDecoder(os.Stdin).Decode(&p))
	timeline, details, results := rawFile(3), rawFile(4), rawFile(5)
	// A limit on real time would also end a run on a busy machine.
	cpuSeconds := uint64(150 + 30*p.Years) // A run normally takes a few.
	testkit.Must(t, syscall.Setrlimit(syscall.RLIMIT_CPU, &syscall.Rlimit{Cur: cpuSeconds, Max: cpuSeconds}))
	cryptotest.SetGlobalRandom(t, p.Seed)
	synctest.Test(t, func(t *testing.T) {
		// The bubble begins in 2000, but a successor takes its revision from a clock that counts from 2026.
		time.Sleep(time.Until(time.Date(2027, time.January, 1, 0, 0, 0, 0, time.UTC)))
		edited := kernel.EditedRuntime(p.Seed)
		go collectGarbage()
		result := Run(p, Inputs{Runtime: edited, Programs: programs, Timeline: timeline, Details: details})
		testkit.Must(t, json.NewEncoder(results).Encode(result))
		os.Exit(0) // The bubble could not end, because the goroutines of dead processes never return.
	})
}

// collectGarbage replaces the automatic collector, whose timing would make memory addresses differ
// between replays. A map with pointers as keys iterates in an order that depends on them.
func collectGarbage() {
	const minGarbage = 256 << 20
	samples := []metrics.Sample{{Name: "/memory/classes/heap/objects:bytes"}, {Name: "/gc/heap/live:bytes"}}
	for {
		time.Sleep(200 * time.Millisecond)
		metrics.Read(samples)
		if heap, live := samples[0].Value.Uint64(), samples[1].Value.Uint64(); heap > 2*live+minGarbage {
			runtime.GC()
		}
	}
}

// rawFile writes without telling the Go scheduler, which would start a thread if a write took long.
// That too would change memory addresses.
type rawFile uintptr

func (f rawFile) Write(p []byte) (int, error) {
	for rest := p; len(rest) > 0; {
		n, _, err := syscall.RawSyscall(syscall.SYS_WRITE, uintptr(f), uintptr(unsafe.Pointer(&rest[0])), uintptr(len(rest)))
		if err == 0 {
			rest = rest[n:]
		} else if err != syscall.EINTR {
			return 0, err
		}
	}
	return len(p), nil
}
