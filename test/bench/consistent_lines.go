package main

import "slices"

func consistentLines() []line {
	return slices.Concat(
		readLatencyLines("Consistent list under kube-apiserver, 60 writes/s", "list60"),
		readLatencyLines("Consistent list under kube-apiserver, 1,000 writes/s", "list1000"),
		readLatencyLines("Consistent GET from Kubernetes 1.38's cache, 60 writes/s", "cacheget60"),
		readLatencyLines("Consistent GET from Kubernetes 1.38's cache, 1,000 writes/s", "cacheget1000"),
		readCostLines("Consistent lists of 20 resources at a fixed rate, 60 writes/s", "manylists60"),
		readCostLines("Consistent lists of 20 resources at a fixed rate, 1,000 writes/s", "manylists1000"),
		[]line{
			{"Lists after writes, with a rolling restart", "checked, none stale", staleReadsName, checkedReads, goal{}},
			{"", "checked during the restart", staleReadsName, checkedInRestart, goal{}},
			{"", "served by the watch cache", staleReadsName, cachedReads, goal{}},
			{"", "checks with a failed request", staleReadsName, failedChecks, goal{}},
		})
}

func readLatencyLines(work, workload string) []line {
	return []line{
		{work, "latency p50", workload, latencyMedian, atMost(0.15)},
		{"", "latency p90", workload, latencyP90, goal{}},
		{"", "reads", workload, opsPerSecond, goal{}},
	}
}

func readCostLines(work, workload string) []line {
	return []line{
		{work, "members' CPU per second", workload, membersCPU, ofBaseAtMost(1.1)},
		{"", "kube-apiserver's CPU per second", workload, apiServerCPU, ofBaseAtMost(1.1)},
		{"", "their sum", workload, combinedCPU, goal{}},
		{"", "lists", workload, opsPerSecond, goal{}},
		{"", "latency p50", workload, latencyMedian, goal{}},
	}
}
