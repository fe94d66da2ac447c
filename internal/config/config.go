// Package config is what the operator wants: it merges defaults, a TOML file,
// the environment and the command line into one tree of typed values, says
// everything that is wrong with them at once and where, and remembers where
// each value came from. One table describes every option; flags, variables,
// file keys, help, the sample file and the reference are made from it. It
// opens nothing and starts nothing. A Config does not change once loaded.
package config

import (
	"encoding/json"
	"log/slog"
	"net/url"
	"time"

	"kvd/internal/bootstrap"
	"kvd/internal/logging"
)

// ExitStatus is how a process ends whose configuration is refused: EX_CONFIG
// of sysexits.h.
const ExitStatus = 78

// DefaultFile is read when no other file is named and it exists.
const DefaultFile = "/etc/kvd/kvd.toml"

// Config is every option by what it concerns. Zeros that stand for a default
// in etcd are already replaced by that default.
type Config struct {
	Member     Member
	Listen     Listen
	Advertise  Advertise
	Cluster    Cluster
	Discovery  bootstrap.Discovery
	SRV        bootstrap.SRV
	Proxy      Proxy
	Raft       Raft
	Store      Store
	Limits     Limits
	GRPC       GRPC
	HTTP       HTTP
	TLS        TLS
	ClientTLS  Certificates
	PeerTLS    Certificates
	Auth       Auth
	Compaction Compaction
	Checks     Checks
	Watch      Watch
	Backup     Backup
	Log        Log
	Tracing    Tracing
	Gates      Gates
	Unsafe     Unsafe

	File     string   // the file that was read; "" for none
	Warnings []string // what is odd but no fault, for the log

	legacy  legacy // takes what has no place of its own
	origins map[string]Origin
	given   map[string]bool // the options that a source set
}

// Member is the identity of this member and where it keeps its data.
type Member struct {
	Name       string
	DataDir    string
	WALDir     string // "": below DataDir
	MemoryLock bool   // keep the store's pages in memory
}

// Listen is where this member is reached.
type Listen struct {
	Peer         []url.URL
	Client       []url.URL
	ClientHTTP   []url.URL // not empty: Client serves gRPC only
	Metrics      []url.URL
	UI           []url.URL
	Local        string // path of the socket for users of this host; "": none
	ReusePort    bool
	ReuseAddress bool
	AllowPlain   bool // beyond loopback, whatever is at stake
}

// Advertise is the URLs that this member publishes.
type Advertise struct {
	Peer   []url.URL
	Client []url.URL
}

// Cluster is how a new member finds the others.
type Cluster struct {
	Initial        InitialCluster
	State          string // "new" or "existing"
	Token          string
	StrictReconfig bool
	MaxLearners    int
}

// Proxy is how a process serves a cluster of which it is no member.
type Proxy struct {
	Mode        string   // "off", "on" or "readonly"; what the data directory holds decides before it
	Fallback    string   // "proxy" or "exit": what to become if the cluster to discover is full
	Endpoints   []string // client URLs; empty: found by asking the members
	Refresh     time.Duration
	FailureWait time.Duration
	DialTimeout time.Duration
	ShareUser   bool // all callers may have the rights of the user that the certificate towards members names

	Namespace      string // before all keys at the members
	LeasingPrefix  string // of the keys by which others are owned; empty: none are
	LeasingTTL     time.Duration
	CacheBytes     int64  // of answers that a watch proves current
	Ordering       bool   // no answer is older than one before
	ResolverPrefix string // of the keys at which proxies are registered; empty: not
	ResolverTTL    time.Duration
}

// Raft is the log and how members keep in touch.
type Raft struct {
	SnapshotCount          uint64 // entries between snapshots
	SnapshotCatchupEntries uint64 // entries kept behind a snapshot
	HeartbeatInterval      time.Duration
	ElectionTimeout        time.Duration
	InitialTickAdvance     bool
	PreVote                bool
	ReadTimeout            time.Duration // of connections between members
	WriteTimeout           time.Duration
	MaxSnapshots           uint // files kept; 0: all
	MaxWALs                uint // files kept; 0: all
}

// ElectionTicks returns the election timeout in heartbeat intervals.
func (r Raft) ElectionTicks() int { return int(r.ElectionTimeout / r.HeartbeatInterval) }

// Store is the file that holds the keys.
type Store struct {
	QuotaBytes       int64         // negative: no quota
	FreelistType     string        // "array" or "map"
	FlushInterval    time.Duration // how long rows may wait for the store
	BatchLimit       int           // rows after which they wait no longer
	ValueCacheBytes  int64         // for the values of latest revisions
	DefragAtStartMiB uint          // defragment at start if this much is gained; 0: never
	WarnApply        time.Duration // log an apply that takes longer

	IndexQuotaBytes   int64 // 0: half of the heap, where that is limited; negative: none
	AutoDisarm        bool  // the NOSPACE alarm goes when there is space again
	DefragFreePercent uint  // defragment when so much of the file is free; 0: never
	DefragFreeBytes   int64 // and at least so much
	DefragInterval    time.Duration
}

// Limits bound what one request may ask.
type Limits struct {
	TxnOps            uint
	TxnKeys           uint // that a transaction may visit; 0: no limit
	RequestBytes      int64
	ConcurrentStreams uint32 // of one connection
	RangeBytes        int64  // memory of all answers to ranges at once; 0: no limit
	Watchers, Leases  int    // 0: by the memory limit; negative: no limit
	Inflight          uint   // calls at once, of all clients together
	WarnUnary         time.Duration
}

// GRPC is how idle client connections are kept and checked.
type GRPC struct {
	KeepAliveMinTime  time.Duration
	KeepAliveInterval time.Duration // 0: no pings
	KeepAliveTimeout  time.Duration
}

// HTTP is what is served over HTTP/1 besides gRPC.
type HTTP struct {
	MetricsCallers uint // how many callers the metrics name
	Gateway        bool
	CORS           []string // origins, or "*"
	HostWhitelist  []string // host names, or "*"
	Pprof          bool
	Metrics        string // "basic" or "extensive"
}

// TLS is what certificates of clients and peers have in common.
type TLS struct {
	CipherSuites       []uint16 // empty: Go's choice
	MinVersion         uint16
	MaxVersion         uint16 // 0: Go's choice
	SelfSignedValidity uint   // years
}

// Certificates are the files of one side, and whom it lets in.
type Certificates struct {
	CertFile         string
	KeyFile          string
	ClientCertFile   string // shown when this member is the client
	ClientKeyFile    string
	TrustedCAFile    string
	CRLFile          string
	ClientCertAuth   bool
	AllowedCNs       []string
	AllowedHostnames []string
	SkipSANCheck     bool
	Auto             bool // make a certificate
}

// Auth is how users log in.
type Auth struct {
	Token      string
	BcryptCost int
	TokenTTL   time.Duration
	// SystemUsers are SYSTEMUSER=USER, for those who come by Listen.Local.
	SystemUsers []string
}

// Compaction is how old revisions go, when asked and by itself.
type Compaction struct {
	Mode          string // "periodic" or "revision"
	Retention     string
	Window        time.Duration // periodic: how much of the past is kept; 0: off
	Revisions     int64         // revision: how many are kept; 0: off
	BatchLimit    int
	SleepInterval time.Duration
}

// Checks are the periodic checks between members.
type Checks struct {
	CorruptInterval     time.Duration // 0: off
	CompactHashInterval time.Duration
	DowngradeInterval   time.Duration
}

// Watch is how idle and stalled watchers are handled.
type Watch struct {
	ProgressInterval time.Duration
	StallTimeout     time.Duration // of a client that does not read; 0: none
}

// Backup is where the log and snapshots are sent.
type Backup struct {
	Targets   []string // URLs; none: nowhere
	KeyFile   string   // of what encrypts them; empty: nothing
	KeepAll   uint     // days of which every point in time is kept; 0: nothing is removed
	KeepDaily uint     // days of which a snapshot is kept
	Verify    bool     // restore the newest each night
	KeepLog   int64    // bytes of the log that are kept for a target that is away
}

// Log is where the log goes.
type Log struct {
	Logger       string
	Level        slog.Level
	Format       string // "auto" (journal under systemd, else text), "json", "text" or "journal"
	Outputs      []string
	Rotation     bool
	Audit        string // "none", "writes" or "all"
	RotationJSON string // RotationPlan reads it
}

// RotationPlan reads RotationJSON. In a loaded Config with Rotation it is well
// formed.
func (l Log) RotationPlan() (*logging.Rotation, error) {
	r := new(logging.Rotation)
	return r, json.Unmarshal([]byte(l.RotationJSON), r)
}

// Tracing is where spans are sent.
type Tracing struct {
	Enabled      bool
	Address      string
	ServiceName  string
	InstanceID   string
	SamplingRate int // of a million
}

// Unsafe are the options that may lose data.
type Unsafe struct {
	ForceNewCluster bool
	NoFsync         bool
}

// Layer is where a value came from; a later layer beats an earlier one.
type Layer int

// The layers, weakest first, and what was made from other options.
const (
	FromDefault Layer = iota
	FromFile
	FromEnvironment
	FromFlag
	Derived
)

// Origin is where a value came from.
type Origin struct {
	Layer Layer
	Place string // "/etc/kvd/kvd.toml:12:1", "environment KVD_NAME", "flag --name"
}

func (o Origin) String() string {
	if o.Layer == FromDefault {
		return "default"
	}
	return o.Place
}

// Origin returns where the value of an option came from.
func (c *Config) Origin(key string) Origin { return c.origins[key] }

// Given reports whether the operator set an option, to whatever value.
func (c *Config) Given(key string) bool { return c.given[key] }
