package metrics

// clearCounts hides the real heap from a simulated process. Its size depends on the other processes
// and on the timing of the garbage collector.
func clearCounts(samples []Sample) {
	for i := range samples {
		samples[i].Value.scalar = 0
	}
}
