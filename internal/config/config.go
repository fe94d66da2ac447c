// Package config loads and validates kvd's configuration. It merges the defaults, a TOML file, the
// environment and the command line into a tree of typed values, records the source of each value,
// and reports all errors at once with their locations.
//
// A single table describes every option. The flags, environment variables, file keys, help text,
// sample file and reference page are all derived from it. The package opens no listeners or
// databases and starts no goroutines. A Config is immutable once loaded.
package config

import (
	"encoding/json"
	"log/slog"
	"net"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"time"

	"kvd/internal/bootstrap"
	"kvd/internal/logging"
)

// ExitStatus is the exit status for an invalid configuration (EX_CONFIG in sysexits.h).
const ExitStatus = 78

// DefaultFile is the configuration file that is read, if it exists, when no other file is
// specified.
const DefaultFile = "/etc/kvd/kvd.toml"

// Config holds all options, grouped by subject. Where etcd treats zero as "use the default", the
// loader has already substituted the default.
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
	Healing    Healing
	Log        Log
	Tracing    Tracing
	Gates      Gates
	Unsafe     Unsafe

	File     string   // the file that was read, or ""
	DropIns  []string // the drop-in files that were read with it
	Warnings []string // non-fatal problems, to be logged

	legacy  legacy // options that have no other field
	origins map[string]Origin
	given   map[string]bool // options that were set explicitly
}

// Member holds this member's name and storage locations.
type Member struct {
	Name       string
	DataDir    string
	WALDir     string // if empty, the WAL is in DataDir
	MemoryLock bool   // lock the database pages in memory
}

// Listen holds the addresses on which this member listens.
type Listen struct {
	Peer         []url.URL
	Client       []url.URL
	ClientHTTP   []url.URL // if set, Client serves only gRPC
	Metrics      []url.URL
	UI           []url.URL
	Local        string // path of the local Unix socket, or ""
	ReusePort    bool
	ReuseAddress bool
	AllowPlain   bool // allow unencrypted non-loopback listeners
	AllowUIEdit  bool // allow changing keys in the web UI
}

// Advertise holds the URLs that this member advertises.
type Advertise struct {
	Peer   []url.URL
	Client []url.URL
}

// AtAddress returns a copy of c in which the URLs of this host have another IP address, and the settings
// that differ from c.
func (c *Config) AtAddress(from, to string) (*Config, []Setting) {
	moved := *c
	var settings []Setting
	for _, option := range []struct {
		name string
		urls *[]url.URL
	}{
		{"listen-peer-urls", &moved.Listen.Peer},
		{"initial-advertise-peer-urls", &moved.Advertise.Peer},
		{"listen-client-urls", &moved.Listen.Client},
		{"listen-client-http-urls", &moved.Listen.ClientHTTP},
		{"listen-metrics-urls", &moved.Listen.Metrics},
		{"listen-ui-urls", &moved.Listen.UI},
		{"advertise-client-urls", &moved.Advertise.Client},
	} {
		urls := slices.Clone(*option.urls)
		for i, u := range urls {
			if ip := net.ParseIP(u.Hostname()); ip != nil && ip.Equal(net.ParseIP(from)) {
				urls[i].Host = net.JoinHostPort(to, u.Port())
			}
		}
		if !slices.Equal(urls, *option.urls) {
			*option.urls = urls
			settings = append(settings, Setting{Name: option.name, Value: strings.Join(URLStrings(urls), ",")})
		}
	}
	return &moved, settings
}

// Cluster holds the bootstrap and membership options.
type Cluster struct {
	Initial        InitialCluster
	State          string // "new" or "existing"
	Token          string
	StrictReconfig bool
	MaxLearners    int
}

// Proxy holds the options for running as a proxy instead of a member.
type Proxy struct {
	Mode        string   // "off", "on" or "readonly"; an existing data directory takes precedence
	Fallback    string   // "proxy" or "exit", if the discovered cluster is full
	Endpoints   []string // client URLs; if empty, obtained from the members
	Refresh     time.Duration
	FailureWait time.Duration
	DialTimeout time.Duration
	ShareUser   bool // allow clients to act as the user in the proxy's certificate

	Namespace      string // prefix added to every key
	LeasingPrefix  string // prefix of the ownership keys; empty disables leasing
	LeasingTTL     time.Duration
	CacheBytes     int64  // size of the response cache
	Ordering       bool   // never serve an older revision than before
	ResolverPrefix string // prefix under which proxies register; empty disables it
	ResolverTTL    time.Duration
}

// Raft holds the options for the Raft log, elections and peer connections.
type Raft struct {
	SnapshotCount          uint64 // entries between snapshots
	SnapshotCatchupEntries uint64 // entries retained after a snapshot
	HeartbeatInterval      time.Duration
	ElectionTimeout        time.Duration
	InitialTickAdvance     bool
	PreVote                bool
	ReadTimeout            time.Duration // for peer connections
	WriteTimeout           time.Duration
	MaxSnapshots           uint // files to retain; 0 means all
	MaxWALs                uint // files to retain; 0 means all
}

// Paths returns the locations of the member's files.
func (c *Config) Paths() bootstrap.Paths {
	return (&bootstrap.Options{DataDir: c.Member.DataDir, WALDir: c.Member.WALDir}).Paths()
}

// ElectionTicks returns the election timeout in heartbeat intervals.
func (r Raft) ElectionTicks() int { return int(r.ElectionTimeout / r.HeartbeatInterval) }

// Store holds the database options.
type Store struct {
	QuotaBytes       int64         // negative disables the quota
	FreelistType     string        // "array" or "map"
	FlushInterval    time.Duration // maximum delay before changes are flushed
	BatchLimit       int           // accepted for compatibility; no effect
	ValueCacheBytes  int64         // size of the cache of latest values
	DefragAtStartMiB uint          // defragment at startup if it frees this much; 0 disables
	WarnApply        time.Duration // threshold for logging a slow apply

	IndexQuotaBytes   int64 // 0 derives it from available memory; negative disables
	AutoDisarm        bool  // disarm NOSPACE when space is available again
	DefragFreePercent uint  // free percentage that triggers defragmentation; 0 disables
	DefragFreeBytes   int64 // minimum free space for defragmentation
	DefragInterval    time.Duration
}

// Limits holds the limits on client requests.
type Limits struct {
	TxnOps            uint
	TxnKeys           uint // keys that a transaction may visit; 0 means no limit
	RequestBytes      int64
	ConcurrentStreams uint32 // per connection
	RangeBytes        int64  // total memory for range responses; 0 means no limit
	Watchers, Leases  int    // 0 derives it from the memory limit; negative means no limit
	Inflight          uint   // concurrent requests across all clients
	WarnUnary         time.Duration
}

// GRPC holds the keepalive options for client connections.
type GRPC struct {
	KeepAliveMinTime  time.Duration
	KeepAliveInterval time.Duration // 0 disables pings
	KeepAliveTimeout  time.Duration
}

// HTTP holds the options for the HTTP endpoints.
type HTTP struct {
	MetricsCallers uint // number of callers reported in the metrics
	Gateway        bool
	CORS           []string // origins, or "*"
	HostWhitelist  []string // host names, or "*"
	Pprof          bool
	Metrics        string // "basic" or "extensive"
}

// TLS holds the options that client and peer connections share.
type TLS struct {
	CipherSuites       []uint16 // empty selects Go's defaults
	MinVersion         uint16
	MaxVersion         uint16 // 0 selects Go's default
	SelfSignedValidity uint   // years
}

// Certificates holds the TLS files and verification rules for either client or peer connections.
type Certificates struct {
	CertFile         string
	KeyFile          string
	ClientCertFile   string // presented when this member is the client
	ClientKeyFile    string
	TrustedCAFile    string
	CRLFile          string
	ClientCertAuth   bool
	AllowedCNs       []string
	AllowedHostnames []string
	SkipSANCheck     bool
	Auto             bool // generate a self-signed certificate
}

// Auth holds the authentication options.
type Auth struct {
	Token      string
	BcryptCost int
	TokenTTL   time.Duration
	// SystemUsers holds SYSTEMUSER=USER mappings for clients of Listen.Local.
	SystemUsers []string
	// RootPasswordFile holds the password with which a new cluster enables authentication.
	RootPasswordFile string
	// MissingPassword says why a setting that asks for a root password, such as Bitnami's ETCD_ROOT_PASSWORD,
	// supplies none. It is empty if there is no such setting.
	MissingPassword string
}

// Compaction holds the options for requested and automatic compaction.
type Compaction struct {
	Mode          string // "periodic" or "revision"
	Retention     string
	Window        time.Duration // history retained in periodic mode; 0 disables
	Revisions     int64         // revisions retained in revision mode; 0 disables
	BatchLimit    int
	SleepInterval time.Duration
}

// Checks holds the intervals of the periodic cluster-wide checks.
type Checks struct {
	CorruptInterval     time.Duration // 0 disables the check
	CompactHashInterval time.Duration
	DowngradeInterval   time.Duration
}

// Watch holds the options for idle and stalled watchers.
type Watch struct {
	ProgressInterval time.Duration
	StallTimeout     time.Duration // for a client that stops reading; 0 disables
}

// Backup holds the options for continuous backup.
type Backup struct {
	Targets   []string // URLs; empty disables backup
	KeyFile   string   // encryption key file; empty disables encryption
	KeepAll   uint     // days of point-in-time retention; 0 retains everything
	KeepDaily uint     // days for which a daily snapshot is retained
	Verify    bool     // verify the newest backup every night
	KeepLog   int64    // bytes of WAL retained for an unreachable target
}

// Healing holds the options for self-healing.
type Healing struct {
	AutoRejoin     bool
	RejoinDir      string
	RejoinInterval time.Duration
	Autopilot      bool
	DeadAfter      time.Duration
	Spare          bool
	LeaderPriority uint
}

// Log holds the logging options.
type Log struct {
	Logger       string
	Level        slog.Level
	Format       string // "auto" (journal under systemd, else text), "json", "text" or "journal"
	Outputs      []string
	Rotation     bool
	Audit        string // "none", "writes" or "all"
	RotationJSON string // parsed by RotationPlan
}

// RotationPlan parses RotationJSON. It cannot fail for a loaded Config that has Rotation set.
func (l Log) RotationPlan() (*logging.Rotation, error) {
	r := new(logging.Rotation)
	return r, json.Unmarshal([]byte(l.RotationJSON), r)
}

// Tracing holds the distributed tracing options.
type Tracing struct {
	Enabled      bool
	Address      string
	ServiceName  string
	InstanceID   string
	SamplingRate int // per million requests
}

// Unsafe holds the options that can cause data loss.
type Unsafe struct {
	ForceNewCluster bool
	NoFsync         bool
}

// Layer is the kind of source that a value came from. A later layer overrides an earlier one.
type Layer int

// The layers, in order of increasing precedence. Derived marks a value computed from other options.
const (
	FromDefault Layer = iota
	FromFile
	FromEnvironment
	FromFlag
	Derived
)

// Origin identifies the source of a value.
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

// Origin returns the source of an option's value.
func (c *Config) Origin(key string) Origin { return c.origins[key] }

// The sources of settings that are not files.
const (
	SourceEnvironment = "the environment"
	SourceFlags       = "the command line"
)

// Sources returns, for each option that is set explicitly, the path of its file, SourceEnvironment or
// SourceFlags. It omits config-file, which only names another source.
func (c *Config) Sources() map[string]string {
	sources := map[string]string{}
	for option, origin := range c.origins {
		switch {
		case option == "config-file":
		case origin.Layer == FromFile:
			sources[option] = lineAndColumn.ReplaceAllString(origin.Place, "")
		case origin.Layer == FromEnvironment:
			sources[option] = SourceEnvironment
		case origin.Layer == FromFlag:
			sources[option] = SourceFlags
		}
	}
	return sources
}

// lineAndColumn matches the end of a place in a file.
var lineAndColumn = regexp.MustCompile(`:\d+:\d+$`)

// Given reports whether an option was set explicitly, even if to its default.
func (c *Config) Given(key string) bool { return c.given[key] }
