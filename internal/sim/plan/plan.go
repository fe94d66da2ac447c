// Package plan describes one run of the cluster simulator: what is done, and what came of it. It
// also generates plans from seeds, and stores them in files.
package plan

import (
	"slices"
	"time"
)

// Plan is everything that determines a run. The simulator receives it as JSON, without the fields that
// only describe it, because even their size could change the course of the run.
type Plan struct {
	// File is the path of a stored plan, and empty for a generated one.
	File string `json:"-"`
	// Goals is what a stored plan must reach in order to test anything, as keys of Result.Counts.
	Goals []string `json:"-"`
	// Shows names the known fault that a stored plan must run into.
	Shows string `json:"-"`
	// Seed determines the order of goroutines, all delays and the clients' requests.
	Seed uint64
	// Focus is the action, event or pair of mechanisms that the plan is meant to reach.
	Focus string `json:"-"`
	Setup Setup
	Steps []Step
	// Years replaces the steps and the clients with that many years of ordinary use.
	Years int `json:",omitzero"`
}

// Has reports whether a step of the plan has one of the actions.
func (p *Plan) Has(actions ...Action) bool {
	return slices.ContainsFunc(p.Steps, func(s Step) bool { return slices.Contains(actions, s.Action) })
}

// Setup describes a cluster, its hosts and its clients. The zero value of a field is the simplest
// choice.
type Setup struct {
	Voters    int
	Learners  int  `json:",omitzero"`
	Spares    int  `json:",omitzero"`
	BuiltInCA bool `json:",omitzero"` // otherwise, the configuration is static
	Auth      bool `json:",omitzero"` // always on with the built-in CA
	Backup    bool `json:",omitzero"`

	Bootstrap
	Control

	AutoRejoin bool  `json:",omitzero"`
	Autopilot  bool  `json:",omitzero"`
	Priorities []int `json:",omitzero"` // by host; nil leaves the default

	HostNames     bool  `json:",omitzero"` // a static configuration uses DNS names
	SecondNetwork bool  `json:",omitzero"` // the hosts are also on a LAN, which has the default route
	DataDisk      bool  `json:",omitzero"` // the data directory is a mount point
	WALDisk       bool  `json:",omitzero"` // the WAL has a disk of its own
	StrictSync    bool  `json:",omitzero"` // only the sync of a directory makes its entries durable
	MemoryLimit   int   `json:",omitzero"` // in bytes
	SnapshotCount int   `json:",omitzero"`
	DataBytes     int   `json:",omitzero"` // written before the first step
	SegmentBytes  int64 `json:",omitzero"` // of kvd's WAL
	Traffic       int   `json:",omitzero"` // further writes per second, and as many reads

	// Options holds more lines for kvd.toml.
	Options string `json:",omitzero"`

	DiskLatency    time.Duration
	LinkLatency    time.Duration
	BytesPerSecond int `json:",omitzero"` // of each link between members

	Clients []Client `json:",omitzero"` // in addition to the one that records acknowledged writes
}

// Bootstrap describes how a cluster is created.
type Bootstrap struct {
	Grown        bool `json:",omitzero"` // a static cluster begins with one member, and grows under load
	CollidingIDs bool `json:",omitzero"` // the IDs of the first two members share their low 16 bits
	// InterruptedAuth enables authentication with initial-root-password-file, and cuts the power at each step of that.
	InterruptedAuth bool `json:",omitzero"`
	// OneSigner keeps the keys of the built-in CA on the first host.
	OneSigner bool `json:",omitzero"`
	// SetupSlip is a mistake that the operator makes while creating a cluster with the built-in CA.
	SetupSlip Slip `json:",omitzero"`
}

// Control describes the part that etcd plays.
type Control struct {
	// Etcd holds the hosts that run etcd instead of kvd.
	Etcd []int `json:",omitzero"`
	// Compare measures the availability under the steps, and compares it with etcd's.
	Compare bool `json:",omitzero"`
}

// Hosts returns the number of hosts that the cluster starts with.
func (s *Setup) Hosts() int { return s.Voters + s.Learners + s.Spares }

// NeedsEtcd reports whether the simulator must include etcd.
func (s *Setup) NeedsEtcd() bool { return s.Compare || len(s.Etcd) > 0 }

// WithOnlyEtcd returns the same setup with etcd on every host.
func (s *Setup) WithOnlyEtcd() Setup {
	control := *s
	control.Etcd = nil
	for i := range s.Hosts() {
		control.Etcd = append(control.Etcd, i)
	}
	return control
}

// Client is a kind of client.
type Client string

// The kinds of clients.
const (
	Transactions Client = "transactions"
	Watches      Client = "watches"
	Leases       Client = "leases"
	LongLeases   Client = "long leases" // long enough for checkpoints, which the members then enable
	Locks        Client = "locks"
	Balanced     Client = "balanced" // etcd's client, with all endpoints
	Snapshots    Client = "snapshots"
	Compactions  Client = "compactions"
	Tokens       Client = "tokens"
	Anonymous    Client = "anonymous"
	Permissions  Client = "permissions"
	Model        Client = "model"        // compares all kinds of requests and watches with a reference model
	Services     Client = "lock service" // the Lock and Election services
	JSON         Client = "JSON"
)

func clients() []Client {
	return []Client{
		Transactions, Watches, Leases, LongLeases, Locks, Balanced, Snapshots, Compactions, Tokens, Anonymous,
		Permissions, Model, Services, JSON,
	}
}

// The client with long leases takes a new one every LongLeaseSpacing. kvd checkpoints each of them
// after CheckpointInterval.
const (
	LongLeaseSpacing   = 40 * time.Second
	CheckpointInterval = 5 * time.Minute
)

// Step is a fault or an action of the operator. Steps overlap freely.
type Step struct {
	Action Action
	At     time.Duration // since the cluster became ready
	// On delays the step until the next such event. If none occurs, the step is skipped.
	On     Event         `json:",omitzero"`
	Delay  time.Duration `json:",omitzero"` // after the event
	Target Target        `json:",omitzero"`
	// Hosts replaces Target in a step that has already been executed once.
	Hosts    []int         `json:",omitzero"`
	Duration time.Duration `json:",omitzero"`
	Slip     Slip          `json:",omitzero"`
	// Load is a Burst or a BulkLoad that reaches the targets just after the step has begun.
	Load Action `json:",omitzero"`
	// Seed determines the remaining details. It is signed, as TOML's integers are.
	Seed int64
}

// Target selects the hosts of a step when the step begins.
type Target string

// The targets. The subject is the host on which the step's event has occurred.
const (
	Any        Target = "any host"
	Leader     Target = "the leader"
	Follower   Target = "a follower"
	Subject    Target = "the subject"
	Minority   Target = "a minority" // as many voters as the cluster can lose, but not the subject
	Majority   Target = "a majority" // a quorum, but not the subject
	LeaderSide Target = "a minority with the leader"
	All        Target = "all hosts"
)

func targets() []Target {
	return []Target{Any, Leader, Follower, Subject, Minority, Majority, LeaderSide, All}
}

// Slip is a mistake of the operator.
type Slip string

// The slips.
const (
	Twice        Slip = "typed twice"
	Interrupted  Slip = "interrupted"
	WrongHost    Slip = "on the wrong host"
	AnsweredLate Slip = "answered late" // without --yes, so the cluster can change during the prompt
)

func slips() []Slip { return []Slip{Twice, Interrupted, WrongHost, AnsweredLate} }

// Action is what a step does.
type Action string

// The faults.
const (
	Kill             Action = "kill"
	Stop             Action = "stop"
	PowerCut         Action = "power cut"
	Pause            Action = "pause"
	BusyCPU          Action = "busy CPU"
	RandomDelays     Action = "random delays" // of single segments, syncs and goroutines
	IOErrors         Action = "I/O errors"
	SlowDisk         Action = "slow disk"
	HungDisk         Action = "hung disk"
	HungDatabase     Action = "hung database disk" // while the disk of the WAL works
	FullDisk         Action = "full disk"
	WipeDisk         Action = "wiped disk"
	WrongMTU         Action = "wiped disk and wrong MTU" // until the operator repairs the cluster
	UnmountDisk      Action = "unmounted disk"
	RollBack         Action = "rolled-back host"
	Clone            Action = "cloned host"
	LoseHost         Action = "lost host"
	Disaster         Action = "disaster" // loses hosts, even if the cluster cannot survive it
	Isolate          Action = "isolation"
	CutLinks         Action = "cut links"
	Partition        Action = "partial partition" // a host loses half of its links
	OneWayLinks      Action = "one-way links"
	LossyLinks       Action = "lossy links"
	NarrowLinks      Action = "limited bandwidth"
	SlowLinks        Action = "slow links"
	NoNewConnections Action = "no new connections"
	DNSOutage        Action = "DNS outage"
	LateNetwork      Action = "late network"
	ChangeAddress    Action = "changed address"
	SwapAddresses    Action = "swapped addresses"
	ClockJump        Action = "clock jump"
	Burst            Action = "burst of writes"
	BulkLoad         Action = "bulk load"
)

// The actions of the operator.
const (
	RollingReboot  Action = "rolling reboot"
	ClusterRestart Action = "cluster restart"
	MoveLeader     Action = "move-leader"
	MakeTieBreaker Action = "new tie-breaker" // while another voter is off; the tie-breaker then fails
	Defragment     Action = "defrag"
	RotateCA       Action = "CA rotation"
	AddMember      Action = "member add"
	RemoveMember   Action = "member remove"
	ReplaceMember  Action = "member replacement"
	Recover        Action = "recover"
	Restore        Action = "restore"
	RecoverTooLate Action = "expired recovery" // the member starts after the request has expired
)

// Interrupts reports whether the action can stop the traffic of established connections between running members.
func (a Action) Interrupts() bool {
	return slices.Contains([]Action{Isolate, CutLinks, Partition, OneWayLinks, LossyLinks, Pause}, a)
}

// Event is something that kvd does.
type Event string

// The events. Those from AutoRejoined on are the actions of the mechanisms that change a cluster. The
// operator's commands start the last two.
const (
	Started      Event = "start"
	Campaigned   Event = "campaign"
	Elected      Event = "election"
	Stalled      Event = "stall" // the applier waits for the database
	Resigned     Event = "resignation"
	Checkpointed Event = "checkpoint"
	Snapshotted  Event = "snapshot"
	Renamed      Event = "rename"
	Joined       Event = "join"
	Promoted     Event = "promotion"
	Removed      Event = "removal"

	AutoRejoined    Event = "auto-rejoin"
	AutopilotActed  Event = "autopilot"
	PriorityApplied Event = "leader priority"
	AddressFollowed Event = "address change"
	RestartLocked   Event = "restart lock"
	Replaced        Event = "replacement"
	Recovered       Event = "recovery"
)

// Mechanisms returns the events of the mechanisms that change a cluster.
func Mechanisms() []Event {
	return []Event{AutoRejoined, AutopilotActed, PriorityApplied, AddressFollowed, RestartLocked, Replaced, Recovered}
}

// Events returns all events.
func Events() []Event {
	consensus := []Event{
		Started, Campaigned, Elected, Stalled, Resigned, Checkpointed, Snapshotted, Renamed, Joined, Promoted, Removed,
	}
	return append(consensus, Mechanisms()...)
}

// Pair names two mechanisms that act within a minute of each other.
func Pair(a, b Event) string { return string(min(a, b) + " + " + max(a, b)) }
