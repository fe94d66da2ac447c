package api

import (
	"cmp"
	"time"

	"kvd/internal/state/member"
)

// Options configures the services. A zero field selects the default.
type Options struct {
	// MaxTxnOps limits the operations in a transaction. The default is 128.
	MaxTxnOps int
	// MaxTxnKeys limits the keys that a write transaction may visit. The default is 200,000;
	// negative means unlimited.
	MaxTxnKeys int64
	// MaxRequestBytes limits the size of a request. The default is 1.5 MiB.
	MaxRequestBytes int
	// Audit selects the requests for the audit log. The default is none.
	Audit Audit
	// RangeBytes limits the memory of range responses. The default is unlimited.
	RangeBytes int64
	// MaxInflight limits the concurrent requests of all clients together. The default is 16384.
	MaxInflight int
	// MaxWatchers is a soft limit on the number of watchers. Above it, only callers that have few
	// watchers may create more. The default is unlimited.
	MaxWatchers int64
	// MaxLeases is like MaxWatchers, for the leases of the whole cluster.
	MaxLeases int64
	// MetricsCallers is how many of the busiest callers the metrics show. The default is none.
	MetricsCallers int
	// MaxStreams limits the concurrent streams of one connection. The default is unlimited.
	MaxStreams uint32
	// OpenRequestBytes limits the memory of open requests, excluding their messages. The default is
	// 256 MiB.
	OpenRequestBytes int64
	// QuotaBytes is the database usage that raises the NOSPACE alarm. The default is 2 GiB;
	// negative means unlimited.
	QuotaBytes int64
	Index      IndexLimits
	// StreamStall is how long a client may stop reading before its stream is closed. The default is
	// 5 minutes; negative means forever.
	StreamStall time.Duration
	// ProgressInterval is the interval of progress notifications for idle watchers. The default is
	// 10 minutes, and the minimum is 100 ms.
	ProgressInterval time.Duration
	// SlowRequest is the latency above which a unary request is logged. The default is 300 ms.
	SlowRequest time.Duration
	// Election is the election timeout. Streams that require a leader are closed after three
	// election timeouts without a leader. The default is 1 s.
	Election time.Duration
	// RequestTimeout limits the wait for the leader's response to a forwarded request. The default
	// is 5 s plus two election timeouts.
	RequestTimeout time.Duration
	Proposals      ProposalLimits
	// Strict rejects membership changes that would put quorum at risk.
	Strict bool
	// Grace is how long running requests may take to finish during shutdown. The default is 7 s.
	Grace     time.Duration
	KeepAlive KeepAlive
	// Exposed lists the plaintext listeners that other hosts can reach and that the operator has
	// not explicitly allowed. Authentication cannot be enabled while there are any.
	Exposed []string
	// ClientCertAuth makes the common name of a client certificate identify a user.
	ClientCertAuth bool
	// NotServingOnDefrag makes the gRPC health service report NOT_SERVING during defragmentation.
	NotServingOnDefrag bool
	// Extensive adds a latency histogram for each method.
	Extensive bool
}

// IndexLimits limits the memory of the index, in bytes. Zero means unlimited.
type IndexLimits struct {
	Quota   int64 // reaching it raises the NOSPACE alarm
	Ceiling int64 // a deletion, which unpacks keys, is rejected if it would exceed this
}

// ProposalLimits holds the settings that this member writes into the entries that it proposes, so
// that all members apply those entries identically.
type ProposalLimits struct {
	// MinLeaseTTL is the TTL in seconds to which shorter leases are extended. The default is 2.
	MinLeaseTTL int64
	// MaxLearners limits the cluster's learners, unless another voter has a lower limit. The
	// default is 1; negative allows none.
	MaxLearners int
}

// KeepAlive configures HTTP/2 pings on client connections.
type KeepAlive struct {
	Min      time.Duration // a client that pings more often is disconnected; default 5 s
	Interval time.Duration // idle time after which a connection is pinged; default 2 h
	Timeout  time.Duration // time to wait for a ping response before closing; default 20 s
}

// Complete fills in the defaults.
func (o Options) Complete() Options {
	o.MaxTxnOps = cmp.Or(o.MaxTxnOps, 128)
	o.MaxTxnKeys = cmp.Or(o.MaxTxnKeys, 200_000)
	o.MaxRequestBytes = cmp.Or(o.MaxRequestBytes, 3<<19)
	o.MaxInflight = cmp.Or(o.MaxInflight, 16384)
	o.OpenRequestBytes = cmp.Or(o.OpenRequestBytes, 256<<20)
	o.QuotaBytes = cmp.Or(o.QuotaBytes, 2<<30)
	o.ProgressInterval = max(cmp.Or(o.ProgressInterval, 10*time.Minute), 100*time.Millisecond)
	o.StreamStall = cmp.Or(o.StreamStall, 5*time.Minute)
	o.SlowRequest = cmp.Or(o.SlowRequest, 300*time.Millisecond)
	o.Election = cmp.Or(o.Election, time.Second)
	o.RequestTimeout = cmp.Or(o.RequestTimeout, 5*time.Second+2*o.Election)
	o.Proposals.MinLeaseTTL = cmp.Or(o.Proposals.MinLeaseTTL, 2)
	o.Proposals.MaxLearners = cmp.Or(o.Proposals.MaxLearners, member.DefaultMaxLearners)
	o.Grace = cmp.Or(o.Grace, 7*time.Second)
	o.KeepAlive.Min = cmp.Or(o.KeepAlive.Min, 5*time.Second)
	o.KeepAlive.Interval = cmp.Or(o.KeepAlive.Interval, 2*time.Hour)
	o.KeepAlive.Timeout = cmp.Or(o.KeepAlive.Timeout, 20*time.Second)
	return o
}

// requestOverhead is how much larger than MaxRequestBytes a message may be.
const requestOverhead = 512 << 10

// Audit selects the requests that are logged with their caller, their target and their result.
// Values and passwords are never logged.
type Audit uint8

// AuditWrites logs requests that modify something or are denied. AuditAll also logs reads. Neither
// logs individual lease renewals.
const (
	AuditNone Audit = iota
	AuditWrites
	AuditAll
)
