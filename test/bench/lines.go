package main

import (
	"fmt"
	"math"
	"slices"
)

// line is one line of the table: one figure of one workload.
type line struct {
	work, figure string // as shown
	workload     string
	metric       string
	goal         goal
}

// goal is the target for the ratio of kvd to etcd. The zero value is no target.
type goal struct {
	ratio float64
	more  bool // the ratio is a minimum rather than a maximum
	own   bool // the target applies to kvd's absolute figure
	base  bool // the older build replaces etcd in the ratio

	versus string // a workload; kvd's result there replaces etcd's in the ratio
}

func atMost(ratio float64) goal  { return goal{ratio: ratio} }
func ownAtMost(v float64) goal   { return goal{ratio: v, own: true} }
func atLeast(ratio float64) goal { return goal{ratio: ratio, more: true} }

func ofBaseAtMost(ratio float64) goal { return goal{ratio: ratio, base: true} }

func (g goal) String() string {
	switch {
	case g == goal{}:
		return "–"
	case g.more:
		return fmt.Sprintf("≥ %.2f", g.ratio)
	default:
		return fmt.Sprintf("≤ %.2f", g.ratio)
	}
}

// of writes the goal of a metric: kvd's own figure has the metric's unit.
func (g goal) of(metric string) string {
	if g.own {
		return "kvd's ≤ " + figure(metric, g.ratio)
	}
	if g.base {
		return g.String() + " of " + baseName
	}
	if g.versus != "" {
		return g.String() + " of " + g.versus
	}
	return g.String()
}

// reached says whether a ratio meets the goal.
func (g goal) reached(ratio float64) string {
	switch {
	case g == goal{} || math.IsNaN(ratio):
		return "–"
	case g.more == (ratio >= g.ratio) || ratio == g.ratio:
		return "yes"
	default:
		return "NO"
	}
}

// lines returns the lines of the table.
func lines() []line {
	return slices.Concat(apiServerLines(), consistentLines(), figures(),
		memoryLines("Memory after equal work: puts to 10,000 keys", "smallstore", atMost(1)),
		memoryLines("The same, 4,000 puts a second", "smallstorecalm", atMost(1)),
		memoryLines("Memory after equal work: gets of 10,000 keys", "memget", atMost(1)),
		memoryLines("Memory after equal work: lease grants", "memlease", atMost(1)),
		memoryLines("Memory after equal work: Kubernetes traffic, mean of three members", "memkubernetes", atMost(0.9)),
		memoryLines("Memory after equal work: puts and gets through a proxy", "memproxy", atMost(1)),
		populationLines(),
		proxyWatchesLines(),
		fleetLines(),
		catchUpLines(),
		serialLines("Serial stages of one member, 512 callers", "serial"),
		serialLines("Serial stages of the leader of three, 512 callers", "serial3"))
}

func apiServerLines() []line {
	return []line{
		{"Three members under kube-apiserver, with the writes of 500 nodes", "CPU per write, all three", apiServerName, cpuPerOp, atMost(0.55)},
		{"", "written to disk per write and member", apiServerName, writtenPerPut, atMost(0.7)},
		{"", "mean VmRSS", apiServerName, residentAfter, atMost(0.75)},
		{"", "mean RssAnon", apiServerName, anonAfter, goal{}},
		{"", "peak VmRSS", apiServerName, peakAfter, goal{}},
		{"", "latency p50 through kube-apiserver", apiServerName, latencyMedian, goal{}},
		{"", "latency p99 through kube-apiserver", apiServerName, latencyTail, goal{}},
	}
}

// memoryLines returns the lines of a workload that gives all servers the same number of requests.
func memoryLines(work, workload string, resident goal) []line {
	return []line{
		{work, "VmRSS afterwards", workload, residentAfter, resident},
		{"", "RssAnon", workload, anonAfter, goal{}},
		{"", "peak VmRSS", workload, peakAfter, goal{}},
		{"", "server CPU per op", workload, cpuPerOp, goal{}},
		{"", "throughput", workload, opsPerSecond, goal{}},
	}
}

// figures returns the figures that have goals, each with those that explain it.
func figures() []line {
	none := goal{}
	return []line{
		{"Put 256 B, 64 callers, 8 connections", "server CPU per op", "put", cpuPerOp, atMost(0.28)},
		{"", "throughput", "put", opsPerSecond, atLeast(2)},
		{"", "latency p50", "put", latencyMedian, none},
		{"", "latency p99", "put", latencyTail, none},
		{"Put 256 B, 1 caller", "latency p50", "put1", latencyMedian, atMost(0.5)},
		{"", "latency p99", "put1", latencyTail, none},
		{"", "server CPU per op", "put1", cpuPerOp, none},
		{"Put 256 B over TLS, 64 callers, 8 connections", "server CPU per op", "tlsput", cpuPerOp, atMost(0.28)},
		{"", "throughput", "tlsput", opsPerSecond, none},
		{"", "latency p99", "tlsput", latencyTail, none},
		{"Range one key, linearizable, 64 callers", "server CPU per op", "get", cpuPerOp, atMost(0.15)},
		{"", "throughput", "get", opsPerSecond, none},
		{"", "latency p99", "get", latencyTail, none},
		{"Range one key, serializable, 64 callers", "server CPU per op", "sget", cpuPerOp, atMost(0.15)},
		{"", "throughput", "sget", opsPerSecond, none},
		{"Range one key, linearizable, 1 caller", "latency p50", "get1", latencyMedian, atMost(0.6)},
		{"", "latency p99", "get1", latencyTail, none},
		{"Kubernetes update: Range, then Txn, 64 callers", "server CPU per op", "update", cpuPerOp, atMost(0.2)},
		{"", "throughput", "update", opsPerSecond, none},
		{"", "latency p99", "update", latencyTail, none},
		{"Range of 10,000 keys × 512 B, 4 callers", "server CPU per op", "range", cpuPerOp, atMost(0.12)},
		{"", "latency p50", "range", latencyMedian, none},
		{"RangeStream of the same, 4 callers", "server CPU per op", "stream", cpuPerOp, atMost(0.2)},
		{"", "latency p50", "stream", latencyMedian, none},
		{"A page of 100 keys where 200,000 follow, 1 caller", "CPU, over that where 2,000 do", pageName, cpuOfFew, ownAtMost(1.3)},
		{"", "latency p50, over that where 2,000 do", pageName, medianOfFew, ownAtMost(1.3)},
		{"", "server CPU per op", pageName, cpuPerOp, none},
		{"Watch, 100 watchers, 500 puts/s", "server CPU per event", "watch", cpuPerOp, atMost(0.28)},
		{"", "latency p99", "watch", latencyTail, none},
		{"Watch, 100 watchers, 300 puts/s", "latency p50", calmName, latencyMedian, atMost(0.7)},
		{"", "latency p99", calmName, latencyTail, atMost(0.7)},
		{"", "server CPU per event", calmName, cpuPerOp, atMost(0.35)},
		{"Watch, 100 watchers, puts unpaced", "server CPU per event", "watchflood", cpuPerOp, atMost(0.35)},
		{"", "events", "watchflood", opsPerSecond, none},
		{"4,000 puts a second with authentication on, 64 callers", "server CPU per op", "authput", cpuPerOp, none},
		{"", "CPU per op, over that with authentication off", "authput", cpuOfOff, ownAtMost(1.1)},
		{"Puts as fast as they are answered with authentication on, 64 callers", "server CPU per op", "authputmax", cpuPerOp, none},
		{"", "CPU per op, over that with authentication off", "authputmax", cpuOfOff, ownAtMost(1.1)},
		{"Authenticate, 64 callers", "throughput", "login", opsPerSecond, atLeast(3)},
		{"", "server CPU per op", "login", cpuPerOp, none},
		{"JSON gateway: Put 256 B, 64 callers", "server CPU per op", "gateway", cpuPerOp, atMost(0.7)},
		{"", "throughput", "gateway", opsPerSecond, none},
		{"", "latency p99", "gateway", latencyTail, none},
		{"10,000 keep-alives a second, 10 clients", "server CPU per op", "keepalive", cpuPerOp, atMost(0.4)},
		{"", "throughput", "keepalive", opsPerSecond, none},
		{"The same, one at a time, 64 streams", "server CPU per op", "keepalive1", cpuPerOp, atMost(0.4)},
		{"LeaseGrant, 64 callers", "server CPU per op", "lease", cpuPerOp, atMost(0.3)},
		{"", "throughput", "lease", opsPerSecond, none},
		{"Put 1 MB, 12 callers", "throughput", "bigput", opsPerSecond, atLeast(1.8)},
		{"", "latency p50", "bigput", latencyMedian, atMost(1)},
		{"", "latency p99", "bigput", latencyTail, none},
		{"", "server CPU per op", "bigput", cpuPerOp, none},
		{"10 puts a second", "written to disk per put", "disk10", writtenPerPut, atMost(1)},
		{"", "page cache dirtied per put", "disk10", dirtiedPerPut, none},
		{"1,000 puts a second", "written to disk per put", "disk1000", writtenPerPut, atMost(1)},
		{"", "page cache dirtied per put", "disk1000", dirtiedPerPut, none},
		{"", "throughput", "disk1000", opsPerSecond, none},
		{"An idle member", "CPU per second", "idle", idleCPU, atMost(1)},
		{"", "VmRSS", "idle", residentAfter, none},
		{"Three idle members", "CPU per second, all three", "idle3", idleCPU, atMost(0.6)},
		{"", "VmRSS of the leader", "idle3", residentAfter, none},
		{"Three members: Put 256 B, 200 a second", "CPU per op, all three", lightName, cpuPerOp, atMost(0.45)},
		{"", "context switches per op, all three", lightName, switchesPerOp, ownAtMost(35)},
		{"", "latency p50", lightName, latencyMedian, atMost(0.65)},
		{"", "latency p99", lightName, latencyTail, none},
		{"Three members with TLS: Kubernetes traffic of 250 nodes", "CPU per write, all three", lightKubernetesName, cpuPerOp, none},
		{"", "latency p50", lightKubernetesName, latencyMedian, none},
		{"", "latency p99", lightKubernetesName, latencyTail, none},
		{"Three members: Put 256 B, 64 callers", "CPU per op, all three", "put3", cpuPerOp, atMost(0.3)},
		{"", "bytes allocated per put and member", "put3", bytesPerOp, ownAtMost(1500)},
		{"", "allocations per put and member", "put3", allocsPerOp, none},
		{"", "throughput", "put3", opsPerSecond, atLeast(1.5)},
		{"", "latency p50", "put3", latencyMedian, none},
		{"", "latency p99", "put3", latencyTail, none},
		{"Three members: Put 256 B, 512 callers", "CPU per op, all three", "put3x512", cpuPerOp, atMost(0.5)},
		{"", "throughput", "put3x512", opsPerSecond, atLeast(1.5)},
		{"", "latency p50", "put3x512", latencyMedian, none},
		{"", "latency p99", "put3x512", latencyTail, none},
		{"Three members: linearizable Range through followers, 64 callers", "CPU per op, all three", "get3", cpuPerOp, atMost(0.25)},
		{"", "throughput", "get3", opsPerSecond, none},
		{"", "latency p99", "get3", latencyTail, none},
		{"Three members: 100 watchers, 300 puts/s", "CPU per event, all three", calmName3, cpuPerOp, atMost(0.45)},
		{"", "latency p50", calmName3, latencyMedian, none},
		{"Three members with TLS: Kubernetes traffic", "highest write rate with p99 below the limit", kubernetesName, sustainedRate, atLeast(3)},
		{"", "the limit", kubernetesName, tailLimit, none},
		{"", "latency p99 at that rate", kubernetesName, latencyTail, none},
		{"", "CPU per write at that rate, all three", kubernetesName, cpuPerOp, none},
		{"", "the generator's CPU per write", kubernetesName, generatorCPU, none},
		{"Three members: kill -9 of the leader", "until the next acknowledged put, p50", "failover", failOver, atMost(0.8)},
		{"", "the same, longest", "failover", failOverMax, none},
		{"A learner joins three members", "from its start until it serves the last key", "learner", caughtUp, atMost(0.7)},
		{"", "latency p99 of puts meanwhile", "learner", latencyTail, atMost(1)},
		{"", "latency p50 of puts meanwhile", "learner", latencyMedian, none},
		{"", "CPU until then, all four", "learner", "catch_up_cpu_s", none},
		{"Defragmentation of 1 GiB, 320 puts/s", "p99 of puts meanwhile, over that of an idle store", defragName, tailOfIdle, ownAtMost(2)},
		{"", "latency p99 of puts, idle", defragName, idleTail, none},
		{"", "latency p99 of puts meanwhile", defragName, latencyTail, none},
		{"", "latency p50 of puts meanwhile", defragName, latencyMedian, none},
		{"", "wall", defragName, defragWall, none},
		{"", "CPU until it is done, puts included", defragName, "defrag_cpu_s", none},
		{"Compaction of a quarter of it, 320 puts/s", "p99 of puts meanwhile, over that of an idle store", defragName, compactOfIdle, none},
		{"", "wall", defragName, compactWall, none},
		{"Through a proxy: Put 256 B, 64 callers", "proxy's CPU per op", "proxyput", cpuPerOp, atMost(0.35)},
		{"", "throughput", "proxyput", opsPerSecond, none},
		{"Through a proxy: Range one key, linearizable, 64 callers", "proxy's CPU per op", "proxyget", cpuPerOp, atMost(0.2)},
		{"", "throughput", "proxyget", opsPerSecond, none},
		{"Through a proxy: Range of 10,000 keys × 512 B, 4 callers", "proxy's CPU per op", "proxyrange", cpuPerOp, none},
		{"Range one key, 1 caller, through a proxy and not, in turn", "added latency p50", "proxyadds", addedMedian, ownAtMost(1000)},
		{"", "added latency p99", "proxyadds", addedTail, none},
		{"", "latency p50 without a proxy", "proxyadds", directMedian, none},
		{"1,000 watchers of one key through a proxy, 20 puts/s", "proxy's CPU per event", "proxywatch", cpuPerOp, atMost(0.4)},
		{"", "watches at the member", "proxywatch", watchesBehind, ownAtMost(1)},
		{"", "latency p50", "proxywatch", latencyMedian, none},
		{"", "latency p99", "proxywatch", latencyTail, none},
		{"kvctl export of many keys × 256 B", "wall", transferName, "export_s", ownAtMost(30)},
		{"", "peak memory of kvctl", transferName, "export_peak_mb", ownAtMost(100)},
		{"kvctl import of them", "wall", transferName, "import_s", ownAtMost(30)},
		{"", "peak memory of kvctl", transferName, "import_peak_mb", ownAtMost(100)},
		{"Restart with many keys × 256 B", "wall until the first Get", "restart", "start_wall_s", ownAtMost(0.5)},
		{"", "CPU until the first Get", "restart", "start_cpu_s", none},
		{"Resident memory after the fill", "VmRSS", "fill", residentAfter, atMost(0.7)},
		{"", "RssAnon", "fill", anonAfter, none},
		{"", "RssFile", "fill", fileAfter, none},
		{"Resident memory after the restart", "VmRSS", "restart", residentAfter, atMost(0.7)},
		{"", "RssAnon", "restart", anonAfter, none},
		{"", "RssFile", "restart", fileAfter, none},
		{"", "peak VmRSS", "restart", peakAfter, none},
		{"The fill", "wall", "fill", "fill_s", none},
		{"", "data directory", "fill", dataDirSize, none},
	}
}
