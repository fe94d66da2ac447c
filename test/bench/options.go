package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"
)

const restartName = "restart" // names the fill and the restarts together

// options are the command line.
type options struct {
	etcd, kvd       string // binaries; either may be empty
	base            string // kvd's binary of an older commit, or empty
	kvctl           string // the binary for the workload transfer, or empty
	zookeeper, nats string // the peers; either may be empty
	apiServer       string // kube-apiserver's binary, or empty
	kubeCache       string // the binary of tools/kubecache, or empty
	listRate        int
	compaction      time.Duration
	intervals       int
	transferKeys    int
	only            string
	rounds          int
	turns           int
	duration        time.Duration
	fillKeys        int
	settle          time.Duration
	p99Limit        time.Duration
	kills           int
	learnerMB       int
	defragMB        int
	pastOf          int
	fleetClients    int
	fleetHistory    int
	catchUpWatches  int
	catchUpHistory  int
	eventTimeout    time.Duration
	sizes           []int   // numbers of keys, ascending
	defragTo        float64 // millions of keys
	largeOf         string  // names of the subjects for sizes and the population workloads
	podsGB          []float64
	history         int // updates before each compaction of pods and smallcompact
	quick           bool
	dir             string
	out             string
	markdown        string
	from            string
	profile         string
	pgo             string
}

func parseOptions(args []string, output io.Writer) (options, error) {
	var o options
	f := flag.NewFlagSet("bench", flag.ContinueOnError)
	f.SetOutput(output)
	f.StringVar(&o.etcd, "etcd", "", "etcd's `binary`")
	f.StringVar(&o.kvd, "kvd", "", "kvd's `binary`")
	f.StringVar(&o.base, "base", "", "an older `binary` of kvd, to be compared with")
	f.StringVar(&o.kvctl, "kvctl", "", "kvctl's `binary`, which the workload transfer needs")
	f.StringVar(&o.zookeeper, "zookeeper", "", "the `script` that test/zookeeper writes, for the peer workloads")
	f.StringVar(&o.nats, "nats", "", "the NATS server's `binary`, for the peer workloads")
	f.StringVar(&o.apiServer, "kube-apiserver", "", "kube-apiserver's `binary`, for the workload apiserver and the consistent lists")
	f.StringVar(&o.kubeCache, "kubecache", "", "the `binary` of tools/kubecache, for the consistent GETs")
	f.IntVar(&o.listRate, "list-rate", 100, "lists per second, in total, in the manylists workloads")
	f.DurationVar(&o.compaction, "compaction", 30*time.Second, "kube-apiserver's compaction interval; its own default is 5m")
	f.IntVar(&o.intervals, "intervals", 4, "compaction intervals that the workload apiserver lasts; the last one is its result")
	f.IntVar(&o.transferKeys, "transfer-keys", 1_000_000, "keys of 256 B that kvctl exports and imports")
	f.StringVar(&o.only, "only", "", "`names` of the workloads to run, with commas: "+strings.Join(workloadNames(), ","))
	f.IntVar(&o.rounds, "rounds", 3, "how often each server is measured, in turn")
	f.IntVar(&o.turns, "turns", 1, "above 1, the servers of a round run together and take so many turns at each work of one or three members")
	f.DurationVar(&o.duration, "duration", 4*time.Second, "of each workload in each round")
	f.IntVar(&o.fillKeys, "fill-keys", 1_000_000, "keys of 256 B for the restart, the memory and the workload smallcompact")
	f.DurationVar(&o.settle, "settle", 8*time.Second, "time before the memory is read, and time without a disk stall before a compaction")
	f.DurationVar(&o.p99Limit, "p99-limit", 50*time.Millisecond, "the p99 latency that writes must stay below in the workload kubernetes")
	f.IntVar(&o.kills, "kills", 5, "of the leader of three, in each round")
	f.IntVar(&o.learnerMB, "learner-mb", 1024, "`MiB` of values that a new learner catches up")
	f.IntVar(&o.defragMB, "defrag-mb", 1024, "`MiB` of values that are defragmented")
	f.IntVar(&o.pastOf, "past-of", 4, "one of so many of those values has been overwritten, and its past is compacted")
	f.IntVar(&o.fleetClients, "fleet-clients", 1000, "clients in the fleet workloads")
	f.IntVar(&o.fleetHistory, "fleet-history", 200_000, "changes to other keys in the fleet workloads")
	f.IntVar(&o.catchUpWatches, "catch-up-watches", 200, "watches at the base size of the catch-up workloads")
	f.IntVar(&o.catchUpHistory, "catch-up-history", 20_000, "changes that those watches skip at the base size")
	f.DurationVar(&o.eventTimeout, "event-timeout", time.Minute, "how long to wait for the last event of watches that catch up")
	o.sizes = []int{1_000_000, 10_000_000, 30_000_000}
	f.Func("sizes", "`millions` of keys for the work sizes, ascending, with commas (default 1,10,30)", o.setSizes)
	f.Float64Var(&o.defragTo, "defrag-up-to", 100, "`millions` of keys beyond which the work sizes leaves out the defragmentation, its longest step")
	f.StringVar(&o.largeOf, "large-of", kvdName, "`names` of the servers that run sizes and the population workloads, separated by commas: etcd, base, kvd")
	o.podsGB = []float64{1, 10}
	f.Func("pods-gb", "`sizes` in GB for the pods workloads, with commas (default 1,10)", o.setPodsGB)
	f.IntVar(&o.history, "history", 5000, "updates before each compaction of the workloads pods and smallcompact")
	f.BoolVar(&o.quick, "quick", false, "two rounds of 1.5s, 200000 keys, 3s to settle, 3 kills, 128 MiB for the learner and the defragmentation, sizes of 0.1 and 1 million, 0.1 GB of pods, a fleet of 200, where no option says otherwise")
	f.StringVar(&o.dir, "dir", "", "where to make the `directory` for the data, and later remove it (default /var/tmp)")
	f.StringVar(&o.out, "out", "results.json", "`file` for the raw results")
	f.StringVar(&o.markdown, "markdown", "", "`file` in which to replace the table, between the markers")
	f.StringVar(&o.from, "from", "", "measure nothing: show the results kept in this `file`")
	f.StringVar(&o.profile, "profile", "", "`directory` for CPU profiles of every workload; profiling is part of the cost then")
	f.StringVar(&o.pgo, "pgo", "", "`file` into which kvd's CPU profiles of this run are merged, for the compiler; with -profile")
	if err := f.Parse(args); err != nil {
		return o, err
	}
	given := map[string]bool{}
	f.Visit(func(fl *flag.Flag) { given[fl.Name] = true })
	if o.quick {
		o.applyQuickDefaults(given)
	}
	return o, o.check(f.Args())
}

// applyQuickDefaults sets the options that were not given to the values for a quick run.
func (o *options) applyQuickDefaults(given map[string]bool) {
	if !given["rounds"] {
		o.rounds = 2
	}
	if !given["duration"] {
		o.duration = 1500 * time.Millisecond
	}
	if !given["fill-keys"] {
		o.fillKeys = 200_000
	}
	if !given["settle"] {
		o.settle = 3 * time.Second
	}
	if !given["kills"] {
		o.kills = 3
	}
	if !given["learner-mb"] {
		o.learnerMB = 128
	}
	if !given["defrag-mb"] {
		o.defragMB = 128
	}
	if !given["fleet-clients"] {
		o.fleetClients = 200
	}
	if !given["pods-gb"] {
		o.podsGB = []float64{0.1}
	}
	if !given["sizes"] {
		o.sizes = []int{100_000, 1_000_000}
	}
}

func (o *options) setSizes(list string) error {
	o.sizes = nil
	last := 0
	for text := range strings.SplitSeq(list, ",") {
		millions, err := strconv.ParseFloat(text, 64)
		size := int(math.Round(millions * 1e6))
		if err != nil || size < 1000 || size >= 100_000_000 || size <= last {
			return fmt.Errorf("%q: want ascending millions from 0.001 to 99", text)
		}
		o.sizes, last = append(o.sizes, size), size
	}
	return nil
}

func (o *options) setPodsGB(list string) error {
	o.podsGB = nil
	for text := range strings.SplitSeq(list, ",") {
		gb, err := strconv.ParseFloat(text, 64)
		fits := gb >= 0.001 && gb <= 50 // within largeQuota
		if err != nil || !fits {
			return fmt.Errorf("%q: want GB from 0.001 to 50", text)
		}
		o.podsGB = append(o.podsGB, gb)
	}
	return nil
}

func (o *options) wantsLarge(subject string) bool {
	return slices.Contains(strings.Split(o.largeOf, ","), subject)
}

func (o *options) check(rest []string) error {
	var faults []error
	if len(rest) > 0 {
		faults = append(faults, fmt.Errorf("unexpected argument %q", rest[0]))
	}
	if o.from == "" && o.etcd == "" && o.kvd == "" && o.base == "" {
		faults = append(faults, errors.New("nothing to measure: give -etcd, -kvd or -base"))
	}
	if o.rounds < 1 || o.turns < 1 || o.duration < 100*time.Millisecond || o.fillKeys < 1000 || o.settle < 0 {
		faults = append(faults, errors.New("at least: -rounds 1, -turns 1, -duration 100ms, -fill-keys 1000, -settle 0s"))
	}
	if o.fleetClients < 1 || o.fleetHistory < 1 || o.eventTimeout < time.Second {
		faults = append(faults, errors.New("at least: -fleet-clients 1, -fleet-history 1, -event-timeout 1s"))
	}
	if o.catchUpWatches < 1 || o.catchUpHistory < 1 {
		faults = append(faults, errors.New("at least: -catch-up-watches 1, -catch-up-history 1"))
	}
	if o.history < 1 || o.listRate < 1 {
		faults = append(faults, errors.New("at least: -history 1, -list-rate 1"))
	}
	if o.p99Limit <= 0 {
		faults = append(faults, errors.New("-p99-limit must be positive"))
	}
	if o.kills < 1 || o.learnerMB < 1 || o.learnerMB > 4096 {
		faults = append(faults, errors.New("at least: -kills 1, -learner-mb 1; at most -learner-mb 4096"))
	}
	if o.defragMB < 1 || o.defragMB > 4096 || o.pastOf < 1 || o.pastOf > 1000 {
		faults = append(faults, errors.New("at least -defrag-mb 1 and -past-of 1, at most -defrag-mb 4096 and -past-of 1000"))
	}
	for name := range strings.SplitSeq(o.largeOf, ",") {
		if name != etcdName && name != baseName && name != kvdName {
			faults = append(faults, fmt.Errorf("-large-of: no server %q; there are etcd, base and kvd", name))
		}
	}
	if o.transferKeys < 1 || o.kvctl == "" && slices.Contains(o.names(), transferName) {
		faults = append(faults, errors.New("the workload transfer needs -kvctl and at least -transfer-keys 1"))
	}
	if o.intervals < 1 || o.compaction < time.Second {
		faults = append(faults, errors.New("at least: -intervals 1, -compaction 1s"))
	}
	if o.zookeeper == "" && o.nats == "" && len(o.names()) > 0 && slices.ContainsFunc(peerWorkloadNames(), o.wants) {
		faults = append(faults, errors.New("the peer workloads need -zookeeper or -nats"))
	}
	if o.pgo != "" && o.profile == "" {
		faults = append(faults, errors.New("-pgo needs -profile"))
	}
	for _, name := range o.names() {
		if missing := o.missingServer(name); missing != "" {
			faults = append(faults, fmt.Errorf("the workload %s needs %s", name, missing))
		}
		if !slices.Contains(workloadNames(), name) {
			faults = append(faults, fmt.Errorf("no workload %q; there are %s", name, strings.Join(workloadNames(), ", ")))
		}
	}
	return errors.Join(faults...)
}

// names are those of -only; none means all.
func (o *options) names() []string {
	return strings.FieldsFunc(o.only, func(r rune) bool { return r == ',' || r == ' ' })
}

func (o *options) wants(name string) bool {
	names := o.names()
	return len(names) == 0 && o.missingServer(name) == "" || slices.Contains(names, name)
}

// missingServer returns the flag of the Kubernetes server that a workload needs, if that flag was not given.
func (o *options) missingServer(name string) string {
	needsAPIServer, needsKubeCache := name == apiServerName, false
	for _, w := range consistentWorkloads() {
		if w.name == name {
			needsAPIServer, needsKubeCache = !w.kubeCache, w.kubeCache
		}
	}
	switch {
	case needsAPIServer && o.apiServer == "":
		return "-kube-apiserver"
	case needsKubeCache && o.kubeCache == "":
		return "-kubecache"
	}
	return ""
}

// String lists the options that affect the results.
func (o *options) String() string {
	s := fmt.Sprintf("%d rounds of %v, %d keys for the restart, %v to settle, %d kills, %d MiB for the learner, %d MiB defragmented",
		o.rounds, o.duration, o.fillKeys, o.settle, o.kills, o.learnerMB, o.defragMB)
	if slices.ContainsFunc(fleetWorkloads(), func(w fleetWorkload) bool { return o.wants(w.name) }) {
		s += fmt.Sprintf(", a fleet of %d clients after %d changes", o.fleetClients, o.fleetHistory)
	}
	if slices.ContainsFunc(catchUpShapes(), func(shape catchUpShape) bool { return o.wants(shape.name) }) {
		s += fmt.Sprintf(", catch-up of %d watches over %d changes", o.catchUpWatches, o.catchUpHistory)
	}
	if len(o.dataSets()) > 0 {
		s += fmt.Sprintf(", %d updates before each compaction", o.history)
	}
	if o.turns > 1 {
		s += fmt.Sprintf(", %d turns in a round", o.turns)
	}
	if o.wants("manylists60") || o.wants("manylists1000") {
		s += fmt.Sprintf(", %d lists per second of 20 resources", o.listRate)
	}
	if o.wants(apiServerName) {
		s += fmt.Sprintf(", kube-apiserver for %d compaction intervals of %v", o.intervals, o.compaction)
	}
	if o.profile != "" {
		s += ", profiled"
	}
	return s
}

func workloadNames() []string {
	var names []string
	for _, w := range workloads() {
		names = append(names, w.name)
	}
	for _, w := range smallStoreWorkloads() {
		names = append(names, w.name)
	}
	for _, w := range clusterWorkloads() {
		names = append(names, w.name)
	}
	for _, w := range isolatedWorkloads() {
		names = append(names, w.name)
	}
	for _, w := range consistentWorkloads() {
		names = append(names, w.name)
	}
	for _, w := range fleetWorkloads() {
		names = append(names, w.name)
	}
	for _, w := range proxyWorkloads() {
		names = append(names, w.name)
	}
	for _, w := range populationWorkloads() {
		names = append(names, w.name)
	}
	names = append(names, peerWorkloadNames()...)
	names = append(names, podsWorkloadNames()...)
	return append(names, proxyWatchesName, smallCompactName, defragName, restartName, transferName, sizesName)
}
