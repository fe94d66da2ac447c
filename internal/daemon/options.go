package daemon

import (
	"cmp"
	"crypto/tls"
	"fmt"
	"log/slog"
	"math"
	"net/http"
	"net/netip"
	"os"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/version"

	"kvd/internal/api"
	"kvd/internal/api/httpapi"
	"kvd/internal/bootstrap"
	"kvd/internal/config"
	"kvd/internal/limit/admission"
	"kvd/internal/limit/memlimit"
	"kvd/internal/logging"
	"kvd/internal/proxy"
	"kvd/internal/replica"
	"kvd/internal/replica/maintenance"
	"kvd/internal/replica/peer"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
	"kvd/internal/state/watch"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/transport/listen"
)

// settings derives the options of the components from the configuration and the memory limit.
type settings struct {
	config     *config.Config
	limit      memlimit.Limit
	capacity   memlimit.Capacity
	memory     admission.Memory // budgets for client requests and responses; see initBudgets
	indexBytes atomic.Int64     // the size of a member's index at the last poll
	logBytes   atomic.Int64     // the size of a member's Raft log in memory at the last poll
}

const (
	requestOverhead = 512 << 10 // allowed in a message on top of max-request-bytes, as in etcd
	proxyGrace      = 5 * time.Second
	// off is the value that components interpret as "none", "never" or "unlimited". The
	// configuration uses 0 for that, but to a component 0 selects its default.
	off = -1
)

// OpenLog creates the logger that the configuration describes.
func OpenLog(c config.Log) (*logging.Logger, error) {
	o := logging.Options{Level: c.Level, Format: c.Format, Outputs: c.Outputs, Audit: auditLevels[c.Audit] != api.AuditNone}
	if c.Rotation {
		plan, err := c.RotationPlan()
		if err != nil {
			return nil, fmt.Errorf("log-rotation-config-json: %w", err)
		}
		o.Rotation = plan
	}
	return logging.New(o)
}

// identityOptions returns the bootstrap options that determine a new member's identity.
func identityOptions(c *config.Config) bootstrap.Options {
	return bootstrap.Options{
		DataDir:    c.Member.DataDir,
		WALDir:     c.Member.WALDir,
		Name:       c.Member.Name,
		Cluster:    c.Cluster.Initial.Seeds(),
		Advertised: config.URLStrings(c.Advertise.Peer),
		Token:      c.Cluster.Token,
		Existing:   c.Cluster.State == "existing",
		SRV:        c.SRV,
		Discovery:  c.Discovery,
	}
}

// bootstrapOptions returns the complete options for opening or creating the member.
func (p *process) bootstrapOptions(peers bootstrap.Peers, metrics *replica.Metrics) bootstrap.Options {
	c := p.config
	o := identityOptions(p.config)
	o.ForceNew = c.Unsafe.ForceNewCluster
	o.Spares = c.Healing.Autopilot || c.Healing.Spare
	o.Peers = peers
	// Like etcd, allow 5 seconds for a request, plus time for an election before and after it.
	o.RequestTimeout = 5*time.Second + 2*c.Raft.ElectionTimeout
	o.Store = store.Options{
		InitialMmapBytes: store.MmapBytesFor(c.Store.QuotaBytes),
		NoSync:           c.Unsafe.NoFsync,
		FreelistArray:    c.Store.FreelistType == "array",
		Mlock:            c.Member.MemoryLock,
		OnCommit:         metrics.Committed,
		OnDefragment:     metrics.Defragmented,
	}
	o.Log = wal.Options{NoSync: c.Unsafe.NoFsync, Files: p.in.Files, OnFsync: metrics.WALSynced, OnWrite: metrics.WALWritten}
	o.Log.LoadBytes = p.settings.walLoadBytes()
	o.Machine = p.settings.machineOptions()
	o.DefragmentFrom = int64(c.Store.DefragAtStartMiB) << 20
	o.Logger = p.logger
	o.Progress = p.status.set
	return o
}

func (s *settings) machineOptions() state.Options {
	return state.Options{
		Keys: mvcc.Options{
			CacheBytes:  cmp.Or(s.valueCache(), off),
			RecentBytes: int(s.limit.ForBuffers().Budget(8<<20, memlimit.RecentDivisor)),
			PackAbove:   s.packAbove(),
		},
		MinLeaseTTL: minLeaseTTL(s.config.Raft),
		MaxLearners: cmp.Or(s.config.Cluster.MaxLearners, off),
	}
}

// minLeaseTTL returns the shortest lease TTL that outlasts an election, in seconds. That is 1.5
// election timeouts, in whole ticks, rounded up to a second.
func minLeaseTTL(r config.Raft) int64 {
	ticks := time.Duration(3 * r.ElectionTicks() / 2)
	return int64((ticks*r.HeartbeatInterval + time.Second - 1) / time.Second)
}

func (s *settings) replicaOptions() replica.Options {
	c, limit := s.config, s.limit.ForBuffers()
	return replica.Options{
		Heartbeat:        c.Raft.HeartbeatInterval,
		Election:         c.Raft.ElectionTimeout,
		PreVote:          c.Raft.PreVote,
		MaxRequestBytes:  int(c.Limits.RequestBytes),
		FlushInterval:    c.Store.FlushInterval,
		MaxFlushDelay:    c.MaxFlushDelay(),
		FlushBytes:       int(limit.Budget(4<<20, 4*memlimit.PendingDivisor)),
		PendingBytes:     int(limit.Budget(64<<20, memlimit.PendingDivisor)),
		QueueBytes:       int(limit.Budget(512<<20, memlimit.QueueDivisor)),
		SnapshotCount:    c.Raft.SnapshotCount,
		CatchupEntries:   c.Raft.SnapshotCatchupEntries,
		CatchupBytes:     s.catchupBytes(),
		SendingBytes:     s.sendingBytes(),
		MaxSnapshots:     cmp.Or(int(c.Raft.MaxSnapshots), off),
		MaxSegments:      cmp.Or(int(c.Raft.MaxWALs), off),
		CompactionBatch:  c.Compaction.BatchLimit,
		CompactionPause:  c.Compaction.SleepInterval,
		Retention:        replica.Retention{Window: c.Compaction.Window, Revisions: c.Compaction.Revisions},
		LeaseCheckpoints: c.Gates.On(config.LeaseCheckpoint),
		RevokesFirst:     c.Gates.On(config.PriorityRequest),
		CampaignLate:     c.Healing.LeaderPriority == 0,
		AdvanceTicks:     c.Raft.InitialTickAdvance,
		SlowApply:        c.Store.WarnApply,
	}
}

func (s *settings) watchOptions(processors admission.Processors) watch.Options {
	return watch.Options{
		QueueBytes: int(s.limit.ForBuffers().Budget(64<<20, 2*memlimit.WatchDivisor)),
		TotalBytes: int(s.limit.ForBuffers().Budget(256<<20, memlimit.WatchDivisor)),
		LargeBytes: s.largeRevision(),
		Processors: processors,

		EagerProgress: s.config.Gates.On(config.WatchEagerProgress),
	}
}

func (s *settings) apiOptions(plaintext []string) api.Options {
	c := s.config
	return api.Options{
		MaxTxnOps:        int(c.Limits.TxnOps),
		MaxTxnKeys:       cmp.Or(int64(c.Limits.TxnKeys), off),
		MaxRequestBytes:  int(c.Limits.RequestBytes),
		MaxStreams:       c.Limits.ConcurrentStreams,
		OpenRequestBytes: s.limit.Budget(256<<20, memlimit.OpenCallsDivisor),
		Audit:            auditLevels[c.Log.Audit],
		RangeBytes:       s.rangeMemory(),
		MaxInflight:      int(c.Limits.Inflight),
		MaxWatchers:      s.maxWatchers(),
		MaxLeases:        s.maxLeases(),
		MetricsCallers:   int(c.HTTP.MetricsCallers),
		QuotaBytes:       c.Store.QuotaBytes,
		Index:            api.IndexLimits{Quota: s.indexQuota(), Ceiling: s.indexCeiling()},
		ProgressInterval: c.Watch.ProgressInterval,
		StreamStall:      cmp.Or(c.Watch.StallTimeout, off),
		SlowRequest:      c.Limits.WarnUnary,
		Election:         c.Raft.ElectionTimeout,
		Proposals:        api.ProposalLimits{MinLeaseTTL: minLeaseTTL(c.Raft), MaxLearners: cmp.Or(c.Cluster.MaxLearners, off)},
		Strict:           c.Cluster.StrictReconfig,
		KeepAlive: api.KeepAlive{
			Min:      c.GRPC.KeepAliveMinTime,
			Interval: c.GRPC.KeepAliveInterval,
			Timeout:  c.GRPC.KeepAliveTimeout,
		},
		Extensive:          c.HTTP.Metrics == "extensive",
		Exposed:            plaintext,
		ClientCertAuth:     c.ClientTLS.ClientCertAuth,
		NotServingOnDefrag: c.Gates.On(config.StopGRPCServiceOnDefrag),
	}
}

// auditLevels maps the values of the audit-log option to audit levels.
var auditLevels = map[string]api.Audit{"none": api.AuditNone, "writes": api.AuditWrites, "all": api.AuditAll}

func peerOptions(c *config.Config, opened *bootstrap.Member, secure *tlsFiles) peer.Options {
	return peer.Options{
		Member:       opened.ID,
		Cluster:      opened.Cluster,
		TokenDigest:  member.TokenDigest(c.Cluster.Token),
		MaxLearners:  c.Cluster.MaxLearners,
		Recovered:    opened.Recovered(),
		URLs:         config.URLStrings(c.Advertise.Peer),
		TLS:          secure.Client,
		ReviewServer: secure.ReviewServer,
		MemberOf:     certifiedMember(c),
		LocalAddress: localAddress(c),
		ReadTimeout:  c.Raft.ReadTimeout,
		WriteTimeout: c.Raft.WriteTimeout,
		Election:     c.Raft.ElectionTimeout,
	}
}

func peerClientOptions(c *config.Config, secure func() *tls.Config) peer.ClientOptions {
	return peer.ClientOptions{TLS: secure, LocalAddress: localAddress(c), Election: c.Raft.ElectionTimeout}
}

// localAddress returns the source address for connections to other members. If the
// SetMemberLocalAddr feature gate is enabled, that is the first specific, non-loopback IP address
// that this member advertises. Otherwise it returns "", and the kernel chooses.
func localAddress(c *config.Config) string {
	if !c.Gates.On(config.SetMemberLocalAddr) {
		return ""
	}
	for _, u := range c.Advertise.Peer {
		if ip, err := netip.ParseAddr(u.Hostname()); err == nil && !ip.IsLoopback() && !ip.IsUnspecified() {
			return ip.String()
		}
	}
	return ""
}

func (s *settings) maintenanceOptions() maintenance.Options {
	c := s.config
	o := maintenance.Options{
		Version:        version.Version,
		DowngradeCheck: c.Checks.DowngradeInterval,
		CorruptCheck:   c.Checks.CorruptInterval,

		LeaseCheckpoints: c.Gates.On(config.LeaseCheckpoint),

		QuotaBytes:        c.Store.QuotaBytes,
		IndexQuotaBytes:   s.indexQuota(),
		ManualDisarm:      !c.Store.AutoDisarm,
		DefragFreePercent: int(c.Store.DefragFreePercent),
		DefragFreeBytes:   c.Store.DefragFreeBytes,
		DefragInterval:    c.Store.DefragInterval,
	}
	if c.Gates.On(config.CompactHashCheck) {
		o.CompactHashCheck = c.Checks.CompactHashInterval
	}
	return o
}

func (s *settings) gatewayOptions(endpoints map[string]http.HandlerFunc) httpapi.Options {
	c := s.config
	return httpapi.Options{
		// Unlike in etcd, log-level=debug does not enable pprof, because profiles are served
		// without authentication.
		Pprof:           c.HTTP.Pprof,
		HostWhitelist:   c.HTTP.HostWhitelist,
		CORS:            c.HTTP.CORS,
		MaxRequestBytes: int(c.Limits.RequestBytes),
		ClientCertAuth:  c.ClientTLS.ClientCertAuth,
		Memory:          s.memory,
		StallTimeout:    c.Watch.StallTimeout,
		CommandLine:     config.RedactCommandLine(os.Args),
		Pages:           endpoints,
	}
}

func (s *settings) proxyOptions() proxy.Options {
	c := s.config
	return proxy.Options{
		ReadOnly:    c.Proxy.Mode == "readonly",
		Refresh:     c.Proxy.Refresh,
		FailureWait: c.Proxy.FailureWait,
		DialTimeout: c.Proxy.DialTimeout,
		Namespace:   []byte(c.Proxy.Namespace),

		LeasingPrefix: c.Proxy.LeasingPrefix,
		LeasingTTL:    c.Proxy.LeasingTTL,

		Ordered:    c.Proxy.Ordering,
		CacheBytes: int(min(s.limit.OptionBudget(c.Given("proxy-cache-bytes"), c.Proxy.CacheBytes, 4), math.MaxInt32)),
		Registration: proxy.Registration{
			Prefix: c.Proxy.ResolverPrefix, TTL: c.Proxy.ResolverTTL, Address: registeredAddress(c),
		},

		MaxRequestBytes:  int(min(c.Limits.RequestBytes+requestOverhead, math.MaxInt32)),
		MaxStreams:       c.Limits.ConcurrentStreams,
		OpenRequestBytes: s.limit.Budget(256<<20, 4),
		KeepAlive:        c.GRPC.KeepAliveInterval,
		KeepAliveTimeout: c.GRPC.KeepAliveTimeout,
		KeepAliveMin:     c.GRPC.KeepAliveMinTime,
		Grace:            proxyGrace,
		WatchStall:       c.Watch.StallTimeout,
		EagerProgress:    c.Gates.On(config.WatchEagerProgress),
		Memory:           s.memory,
	}
}

// registeredAddress returns the address under which this proxy registers itself for clients.
func registeredAddress(c *config.Config) string {
	for _, u := range c.Advertise.Client {
		return cmp.Or(u.Host, u.String())
	}
	return ""
}

func tlsPolicy(c *config.Config, side config.Certificates) listen.Policy {
	return listen.Policy{
		ClientCertAuth: side.ClientCertAuth, AllowedCNs: side.AllowedCNs, AllowedHostnames: side.AllowedHostnames,
		CipherSuites: c.TLS.CipherSuites, MinVersion: c.TLS.MinVersion, MaxVersion: c.TLS.MaxVersion,
	}
}

func tlsFileNames(side config.Certificates) listen.Files {
	return listen.Files{
		Cert: side.CertFile, Key: side.KeyFile, ClientCert: side.ClientCertFile, ClientKey: side.ClientKeyFile,
		TrustedCA: side.TrustedCAFile, CRL: side.CRLFile,
	}
}

// portOptions returns the options for accepting connections on one group of ports.
func portOptions(l config.Listen, files *tlsFiles, protocol listen.Protocol, log *slog.Logger) listen.Options {
	return listen.Options{
		Protocol:     protocol,
		ReusePort:    l.ReusePort,
		ReuseAddress: l.ReuseAddress,
		Credentials:  files.credentials(),
		Log:          log,
	}
}
