package cluster

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/netip"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"time"

	"kvd/internal/sim/kernel"
	"kvd/internal/sim/plan"
	"kvd/internal/state/member"
)

const (
	configFile  = "/etc/kvd/kvd.toml"
	dataDir     = "/var/lib/kvd"
	snapDir     = dataDir + "/member/snap"
	rejoinDir   = "/var/lib/kvd-rejoin"
	walMount    = "/mnt/wal"
	backupMount = "/mnt/backup"
	backupDir   = backupMount + "/kvd"
	backupURL   = "file://" + backupDir
	etcdProgram = "/opt/etcd"
	localSocket = "/run/kvd/kvd.sock"

	maxLearners = 3
	deadAfter   = 20 * time.Second
)

func clusterAddress(n int) netip.Addr { return netip.AddrFrom4([4]byte{10, 0, 0, byte(n)}) }
func lanAddress(n int) netip.Addr     { return netip.AddrFrom4([4]byte{192, 168, 0, byte(n)}) }

// A role is what the operator intends a host to be.
type role int

const (
	voter role = iota
	learner
	spare
	clone   // a copy that must stay out of the cluster
	retired // no longer in use
)

// comparisonFacts is what a comparison with etcd needs to know about the past of a host.
type comparisonFacts struct {
	// Whether a member needs a snapshot after being down depends on when the leader compacts, so only
	// further snapshots for the same process count as repeated.
	snapshotReceiver  *kernel.Process
	repeatedSnapshots int
	// reconnectedAt has an entry for each peer ID whose stream has gone silent: when that peer was last heard again.
	reconnectedAt map[string]time.Duration
	// followedEarlyAt is when the member last found a leader while their streams were being replaced, or zero.
	followedEarlyAt time.Duration
}

// A host is a machine with kvd installed, and what the simulation knows about it.
type host struct {
	*kernel.Host
	world      *world
	index      int
	role       role
	address    netip.Addr // in the cluster's network, even while that interface is down
	service    *service
	wal        *walObserver
	status     memberStatus
	readRounds readRounds
	// committed tells the host's inspector that some leader has just committed an entry.
	committed chan struct{}
	// failedWriter is the process that last got an I/O error.
	failedWriter *kernel.Process
	comparisonFacts

	// These count the faults that keep the host off, its member paused, and its links slow.
	outages, pauses, throttles int
	// impairments counts the faults under which the running member need not work. Those that affect
	// only its database are in databaseImpairments.
	impairments, databaseImpairments int
	// dialFailures counts the faults that prevent new connections, since the time dialFailedAt.
	dialFailures int
	dialFailedAt time.Duration
	// damaged means that the host may have lost data, and moved that it has a new address. Both end
	// when its member serves.
	damaged, moved bool
	// unmounted means that the host is running without its data disk.
	unmounted bool
	// lost means that the host is gone for good.
	lost bool
	// servedAs is the member ID under which the host has last served.
	servedAs member.ID
	// knownClone means that the member has reported that it is a clone.
	knownClone bool
	// madeTieBreaker means that the operator has changed the host's priority to 0.
	madeTieBreaker bool
}

// addHost adds a host that is off and has empty disks.
func (w *world) addHost(role role) *host {
	n := len(w.hosts) + 1
	h := &host{Host: w.kernel.NewHost(fmt.Sprint("host", n)), world: w, index: n - 1, role: role}
	if w.setup.SecondNetwork {
		h.Addresses = append(h.Addresses, lanAddress(n))
	}
	h.Addresses = append(h.Addresses, netip.Addr{})
	h.setAddress(clusterAddress(n))
	h.service = &service{host: h}
	h.Observer = observer{h}
	h.committed = make(chan struct{})
	h.installDisks()
	for _, other := range w.hosts {
		link := w.link(h, other)
		link.Latency = w.setup.LinkLatency
		link.BytesPerSecond = w.setup.BytesPerSecond
	}
	w.hosts = append(w.hosts, h)
	return h
}

func (w *world) link(a, b *host) *kernel.Link { return w.kernel.Network.Link(a.Host, b.Host) }

func (h *host) String() string { return h.Name }

func (h *host) setAddress(address netip.Addr) {
	h.address = address
	h.Addresses[len(h.Addresses)-1] = address
}

// installDisks gives the host empty disks.
func (h *host) installDisks() {
	h.wal = &walObserver{host: h}
	setup := h.world.setup
	h.Disks = map[string]*kernel.Disk{backupMount: h.world.backupDisk}
	for mount, exists := range map[string]bool{"/": true, dataDir: setup.DataDisk, walMount: setup.WALDisk} {
		if exists {
			h.Disks[mount] = h.world.kernel.NewDisk()
			h.Disks[mount].Latency = setup.DiskLatency
			h.Disks[mount].Strict = setup.StrictSync
		}
	}
}

// snapshotDisks returns a copy of the host's own disks, as a hypervisor would take it.
func (h *host) snapshotDisks() map[string]*kernel.Disk {
	disks := maps.Clone(h.Disks)
	for mount, disk := range disks {
		if !disk.Shared {
			disks[mount] = disk.Snapshot()
		}
	}
	return disks
}

func (h *host) walDir() string {
	if h.world.setup.WALDisk {
		return walMount + "/kvd"
	}
	return dataDir + "/member/wal"
}

func (h *host) databaseDisk() *kernel.Disk { return cmp.Or(h.Disks[dataDir], h.Disks["/"]) }
func (h *host) walDisk() *kernel.Disk      { return cmp.Or(h.Disks[walMount], h.databaseDisk()) }

// hasFile reports whether the host is on and has a file.
func (h *host) hasFile(name string) bool {
	if !h.IsOn() {
		return false
	}
	_, exists := h.Open(name)
	return exists
}

func (h *host) readFile(name string) []byte {
	if !h.hasFile(name) {
		return nil
	}
	file, _ := h.Open(name)
	return file.Read(0, file.Size())
}

// boot turns the host on, unless it is on or a fault keeps it off.
func (h *host) boot() {
	if h.IsOn() || h.outages > 0 || h.lost {
		return
	}
	h.Boot()
	h.world.logf(h, "boots")
	h.MkdirAll(dataDir, 0o700)
	h.WriteFile("/etc/passwd", "root:x:0:0::/root:/bin/sh\n")
	h.WriteFile("/etc/machine-id", fmt.Sprintf("%032x\n", h.index+1))
	if limit := h.world.setup.MemoryLimit; limit > 0 {
		h.WriteFile("/sys/fs/cgroup/memory.max", fmt.Sprintln(limit))
	}
	h.Start(kernel.Command{Args: []string{"inspector"}, Main: h.inspect})
	h.service.boot()
	h.world.changed()
}

// powerOff keeps the host off until the returned function is called.
func (h *host) powerOff() (powerOn func()) {
	h.outages++
	if h.IsOn() {
		h.world.logf(h, "loses power")
		h.service.wanted = false
		h.PowerOff()
		h.status = memberStatus{}
	}
	h.world.changed()
	return func() {
		h.outages--
		h.boot()
	}
}

// lose turns the host off until it is replaced with a new machine.
func (h *host) lose() {
	h.lost = true
	endOutage := h.powerOff()
	endOutage() // A lost host does not boot.
}

// isServing reports whether the member has joined its cluster since it last started.
func (h *host) isServing() bool { return h.service.isRunning() && h.service.ready }

// isStarting reports whether the member is running, but has not joined its cluster.
func (h *host) isStarting() bool { return h.service.isRunning() && !h.service.ready }

// isAvailable reports whether nothing outside kvd keeps the member from working.
func (h *host) isAvailable() bool { return h.canVote() && h.databaseImpairments == 0 }

// canVote is like isAvailable, but ignores the disk of the database.
func (h *host) canVote() bool {
	return h.IsOn() && h.service.wanted && !h.damaged && !h.moved && h.impairments == 0 && !h.DropsLargePackets
}

func (h *host) runsEtcd() bool { return slices.Contains(h.world.setup.Etcd, h.index) }

func (h *host) isInUse() bool { return h.role != clone && h.role != retired }

// id returns the member ID in the host's WAL when it was last seen, or 0.
func (h *host) id() member.ID { return h.wal.member }

// history returns the history that the host's data belongs to, or nil.
func (h *host) history() *history { return h.wal.history }

// isTieBreaker reports whether the host has priority 0. No simulated spare may replace such a host.
func (h *host) isTieBreaker() bool {
	priorities := h.world.setup.Priorities
	return h.madeTieBreaker || h.index < len(priorities) && priorities[h.index] == 0
}

// url returns the URL of a port in a static configuration.
func (h *host) url(port int) string {
	if h.world.setup.HostNames {
		return fmt.Sprintf("http://%s.eth%d:%d", h.Name, len(h.Addresses)-1, port)
	}
	return fmt.Sprintf("http://%s:%d", h.address, port)
}

// configure writes kvd.toml. initialCluster and state apply to a static configuration.
func (h *host) configure(initialCluster, state string) {
	setup := h.world.setup
	var text strings.Builder
	set := func(when bool, option string, value any) {
		if list, isList := value.([]string); when && isList {
			fmt.Fprintf(&text, "%s = [%q]\n", option, list[0])
		} else if when {
			fmt.Fprintf(&text, "%s = %#v\n", option, value)
		}
	}
	set(true, "bcrypt-cost", 4)
	set(true, "max-learners", maxLearners)
	set(setup.WALDisk, "wal-dir", h.walDir())
	set(setup.SnapshotCount > 0, "snapshot-count", setup.SnapshotCount)
	set(setup.SnapshotCount > 0, "snapshot-catchup-entries", setup.SnapshotCount)
	set(setup.Backup, "backup", []string{backupURL})
	set(slices.Contains(setup.Clients, plan.LongLeases), "feature-gates", []string{"LeaseCheckpoint=true"})
	set(setup.AutoRejoin, "auto-rejoin", true)
	set(setup.Autopilot, "autopilot", true)
	set(setup.Autopilot, "dead-after", deadAfter.String())
	if h.index < len(setup.Priorities) {
		set(true, "leader-priority", setup.Priorities[h.index])
	}
	listen := func(port int) []string {
		if setup.HostNames {
			return []string{fmt.Sprint("http://0.0.0.0:", port)}
		}
		return []string{h.url(port)}
	}
	static := !setup.BuiltInCA
	set(static, "name", h.Name)
	set(static, "allow-insecure-listen", true)
	set(static, "listen-peer-urls", listen(2380))
	set(static, "listen-client-urls", listen(2379))
	set(static, "initial-advertise-peer-urls", []string{h.url(2380)})
	set(static, "advertise-client-urls", []string{h.url(2379)})
	set(static, "initial-cluster", initialCluster)
	set(static, "initial-cluster-state", state)
	set(static, "initial-cluster-token", h.world.operator.clusterToken)
	set(static && h.role == spare, "spare", true)
	if setup.InterruptedAuth {
		const rootPasswordFile = "/etc/kvd/root-password"
		set(true, "initial-root-password-file", rootPasswordFile)
		h.WriteFile(rootPasswordFile, rootPassword+"\n")
	}
	h.WriteFile(configFile, text.String()+setup.Options)
}

// An outcome is the result of a command.
type outcome struct {
	status int // -1 if the command was killed or could not start
	output string
}

func (o outcome) ok() bool { return o.status == 0 }

// run runs a command line, and kills it after the timeout.
func (h *host) run(timeout time.Duration, line string) outcome {
	return h.runUntil(time.After(timeout), line)
}

// runUntil runs a command line, and interrupts it when stop delivers a value.
func (h *host) runUntil(stop <-chan time.Time, line string) outcome {
	return h.runWithInput(stop, line, "", 0)
}

// answerLate runs a command line without --yes, and confirms its plan after a while. A join asks
// again if its member turns out to be damaged.
func (h *host) answerLate(timeout time.Duration, line string) outcome {
	delay := rand.N(20 * time.Second)
	return h.runWithInput(time.After(timeout+delay), strings.Replace(line, " --yes", "", 1), "yes\nyes\n", delay)
}

// runWithInput is like runUntil, but answers the first prompt with input, after a delay.
func (h *host) runWithInput(stop <-chan time.Time, line, input string, delay time.Duration) outcome {
	if !h.IsOn() {
		return outcome{status: -1}
	}
	if h.runsEtcd() { // Its local socket grants no permissions.
		line += h.world.operator.loginFlag()
	}
	h.world.logf(h, "# %s", abbreviate(line))
	args := strings.Fields(line)
	args[0] = "/usr/bin/" + args[0]
	var output bytes.Buffer
	p := h.Start(kernel.Command{
		Args: args, Env: []string{"PATH=/usr/bin", "HOME=/root"}, Output: &output, Input: input, InputDelay: delay,
	})
	select {
	case <-p.Done():
	case <-stop:
		h.world.logf(h, "^C")
		terminate(p, syscall.SIGINT, 10*time.Second)
	}
	result := outcome{status: p.ExitStatus()}
	for line := range strings.Lines(output.String()) {
		if !strings.HasPrefix(line, `{"level":`) { // The client library's log contains memory addresses.
			result.output += line
		}
	}
	isNotable := !result.ok() || strings.Contains(result.output, "Warning:")
	h.world.log(h, isNotable, fmt.Sprintf("# %s: exit status %d\n%s", abbreviate(line), result.status, indent(result.output)))
	return result
}

// call runs f in a process on the host, and reports whether it returned.
func (h *host) call(f func()) (returned bool) {
	if h.IsOn() {
		<-h.Start(kernel.Command{Args: []string{"call"}, Main: func() { f(); returned = true }}).Done()
	}
	return returned
}

func findToken(result outcome) string {
	return regexp.MustCompile(`kvd1-\S+`).FindString(result.output)
}

// abbreviate shortens long words, such as join tokens.
func abbreviate(line string) string {
	words := strings.Fields(line)
	for i, word := range words {
		if len(word) > 60 {
			words[i] = word[:12] + "..."
		}
	}
	return strings.Join(words, " ")
}

func indent(text string) string {
	const margin = "                     | "
	return margin + strings.ReplaceAll(strings.TrimSpace(text), "\n", "\n"+margin)
}
