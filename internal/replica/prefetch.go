package replica

import "kvd/internal/state"

// prefetchEntries is the number of entries whose keys are prefetched together.
const prefetchEntries = 16

// prefetch warms the CPU cache for the entries starting at position from.
func (a *applier) prefetch(from int) {
	var keys [prefetchEntries][]byte
	n := 0
	for _, in := range a.inputs[from:min(from+prefetchEntries, len(a.inputs))] {
		if in.Request != nil {
			keys[n] = state.FirstKey(in.Request)
			n++
		}
	}
	if n > 1 { // Prefetching a single key would only move the cache miss here.
		a.machine.Prefetch(keys[:n])
	}
}
