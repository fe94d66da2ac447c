package replica

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	dto "github.com/prometheus/client_model/go"

	"kvd/internal/base/metric"
	"kvd/internal/state"
	"kvd/internal/state/mvcc"
	"kvd/internal/storage/store"
)

// Metrics holds the metrics of a replica, its WAL and its store, under etcd's names. Create it
// before opening the files, because they report to it: pass WALSynced and WALWritten in
// wal.Options, and Committed and Defragmented in store.Options.
type Metrics struct {
	hasLeader, isLeader     prometheus.Gauge
	leaderChanges           prometheus.Counter
	resignations            *prometheus.CounterVec
	committed, applied      prometheus.Gauge
	pending                 prometheus.Gauge
	failed                  prometheus.Counter
	slowApply               prometheus.Counter
	slowReads, failedReads  prometheus.Counter
	renewed, expired        prometheus.Counter
	walSync, walWrite       prometheus.Observer
	walBytes                prometheus.Gauge
	commit                  prometheus.Observer
	rebalance, spill, write prometheus.Observer
	defragment              prometheus.Observer
	defragmenting           prometheus.Gauge
	applies                 [operations][2]prometheus.Observer // indexed by operation and success
	appliesVec              *prometheus.HistogramVec
	requests                [operations][2]atomic.Pointer[prometheus.Observer] // indexed like applies
	requestsVec             *prometheus.HistogramVec
	leaseTTL                prometheus.Observer

	snapEncode, snapSync, snapTotal   prometheus.Observer
	snapReceived, snapReceiveSync     prometheus.Observer
	snapApplying                      prometheus.Gauge
	sweepStep, sweepHeld, sweepsTotal prometheus.Observer
	sweepLast                         prometheus.Gauge
	sweep                             sweepTiming
}

// sweepTiming times the running removal of compacted records. The applier owns it.
type sweepTiming struct {
	began time.Time // zero if no removal is running
	held  time.Duration
}

// NewMetrics creates the metrics and registers them, unless registry is nil.
func NewMetrics(registry prometheus.Registerer) *Metrics {
	f := metric.In(registry)
	latency := metric.Doubling(0.001, 14)
	resignations := f.Counters("kvd_leader_resignations_total",
		"Number of times this member gave up leadership because it was degrading the cluster, by reason.", "reason")
	for _, reason := range []ResignReason{ResignHungDisk, ResignApplyStalled, ResignCommitStalled} {
		resignations.WithLabelValues(string(reason))
	}
	return &Metrics{
		resignations:  resignations,
		hasLeader:     f.Gauge("etcd_server_has_leader", "1 if this member knows of a leader, otherwise 0."),
		isLeader:      f.Gauge("etcd_server_is_leader", "1 if this member is the leader, otherwise 0."),
		leaderChanges: f.Counter("etcd_server_leader_changes_seen_total", "Leader changes seen by this member."),
		committed:     f.Gauge("etcd_server_proposals_committed_total", "Index of the last Raft entry known to be committed."),
		applied:       f.Gauge("etcd_server_proposals_applied_total", "Index of the last Raft entry applied by this member."),
		pending:       f.Gauge("etcd_server_proposals_pending", "Proposals from this member that are waiting to be applied."),
		failed: f.Counter("etcd_server_proposals_failed_total",
			"Proposals from this member that timed out or were canceled."),
		slowApply: f.Counter("etcd_server_slow_apply_total",
			"Requests that took longer than warning-apply-duration to apply."),
		slowReads: f.Counter("etcd_server_slow_read_indexes_total",
			"ReadIndex responses that arrived after their round had finished."),
		failedReads: f.Counter("etcd_server_read_indexes_failed_total", "Linearizable reads that failed to get a read index."),
		renewed:     f.Counter("etcd_debugging_lease_renewed_total", "Lease renewals handled by this member as the leader."),
		expired: f.Counter("etcd_debugging_server_lease_expired_total",
			"Leases that expired while this member was the leader."),
		walSync:  f.Histogram("etcd_disk_wal_fsync_duration_seconds", "Latency of WAL fsync calls.", latency),
		walWrite: f.Histogram("etcd_disk_wal_write_duration_seconds", "Latency of WAL writes, excluding fsync.", latency),
		walBytes: f.Gauge("etcd_disk_wal_write_bytes_total", "Bytes written to the WAL."),
		commit:   f.Histogram("etcd_disk_backend_commit_duration_seconds", "Latency of database commits.", latency),
		rebalance: f.Histogram("etcd_debugging_disk_backend_commit_rebalance_duration_seconds",
			"Time that bbolt spends merging nodes during a database commit.", latency),
		spill: f.Histogram("etcd_debugging_disk_backend_commit_spill_duration_seconds",
			"Time that bbolt spends splitting nodes into pages during a database commit.", latency),
		write: f.Histogram("etcd_debugging_disk_backend_commit_write_duration_seconds",
			"Time that bbolt spends writing and syncing pages during a database commit.", latency),
		defragment: f.Histogram("etcd_disk_backend_defrag_duration_seconds",
			"Duration of defragmentations.", metric.Doubling(0.1, 13)),
		appliesVec: f.Histograms("etcd_server_apply_duration_seconds",
			"Time to apply a request to the state machine.", metric.Doubling(0.0001, 20), "version", "op", "success"),
		requestsVec: RequestDurations(registry),
		leaseTTL: f.Histogram("etcd_debugging_lease_ttl_total",
			"TTLs of granted leases, in seconds.", metric.Doubling(1, 24)),
		defragmenting: f.Gauge("etcd_disk_defrag_inflight", "1 while this member is defragmenting its database, otherwise 0."),

		snapEncode: f.Histogram("etcd_debugging_snap_save_marshalling_duration_seconds",
			"Time to encode a Raft snapshot.", latency),
		snapSync: f.Histogram("etcd_snap_fsync_duration_seconds", "Time to write and sync a Raft snapshot file.", latency),
		snapTotal: f.Histogram("etcd_debugging_snap_save_total_duration_seconds",
			"Total time to save a Raft snapshot.", latency),
		snapReceived: f.Histogram("etcd_snap_db_save_total_duration_seconds",
			"Time to receive and save a database snapshot from another member.", metric.Doubling(0.1, 10)),
		snapReceiveSync: f.Histogram("etcd_snap_db_fsync_duration_seconds",
			"Time to sync a database snapshot received from another member.", latency),
		snapApplying: f.Gauge("etcd_server_snapshot_apply_in_progress_total",
			"1 while this member is applying a snapshot from another member, otherwise 0."),

		sweepStep: f.Histogram("etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
			"Time for which one compaction step blocks writes.", metric.Doubling(1, 13)),
		sweepHeld: f.Histogram("etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
			"Total time for which the steps of one compaction block writes.", metric.Doubling(0.5, 14)),
		sweepsTotal: f.Histogram("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
			"Duration of a compaction, from its start until its last record is removed.", metric.Doubling(100, 14)),
		sweepLast: f.Gauge("etcd_debugging_mvcc_db_compaction_last",
			"Unix time at which the last compaction finished; 0 if none has finished since startup."),
	}
}

// RequestDurations returns the etcd_server_request_duration_seconds histograms, and registers them
// on first use. The replica records proposals in them, and the API services record reads.
func RequestDurations(registry prometheus.Registerer) *prometheus.HistogramVec {
	vec := metric.In(nil).Histograms("etcd_server_request_duration_seconds",
		"Request latency, by request type.", metric.Doubling(0.001, 14), "type", "success")
	if registry == nil {
		return vec
	}
	var known prometheus.AlreadyRegisteredError
	switch err := registry.Register(vec); {
	case errors.As(err, &known):
		return known.ExistingCollector.(*prometheus.HistogramVec)
	case err != nil:
		panic(err) // another metric has this name
	}
	return vec
}

// WALSynced records a WAL sync. It is the callback for wal.Options.OnFsync.
func (m *Metrics) WALSynced(took time.Duration) { m.walSync.Observe(took.Seconds()) }

// WALWritten records a WAL write. It is the callback for wal.Options.OnWrite.
func (m *Metrics) WALWritten(bytes int, took time.Duration) {
	m.walBytes.Add(float64(bytes))
	m.walWrite.Observe(took.Seconds())
}

// Committed records a database commit. It is the callback for store.Options.OnCommit.
func (m *Metrics) Committed(t store.CommitTimes) {
	m.commit.Observe(t.Total.Seconds())
	m.rebalance.Observe(t.Rebalance.Seconds())
	m.spill.Observe(t.Spill.Seconds())
	m.write.Observe(t.Write.Seconds())
}

// Defragmented records a defragmentation. It is the callback for store.Options.OnDefragment.
func (m *Metrics) Defragmented(took time.Duration) { m.defragment.Observe(took.Seconds()) }

func (m *Metrics) setLeadership(known, self bool) {
	m.hasLeader.Set(boolToFloat(known))
	m.isLeader.Set(boolToFloat(self))
}

func boolToFloat(b bool) float64 {
	if b {
		return 1
	}
	return 0
}

// apply records an applied command. Only the applier calls it. Observers are created on first use,
// so that a series appears only once it has a sample.
func (m *Metrics) apply(r *state.Request, reply any, err error, took time.Duration) {
	if r == nil {
		return
	}
	op := operationOf(r)
	at := 0
	if err == nil || errors.Is(err, mvcc.ErrCompacted) { // etcd also counts ErrCompacted as a success.
		at = 1
	}
	slot := &m.applies[op][at]
	if *slot == nil {
		*slot = m.appliesVec.WithLabelValues("v3", operationNames[op], successNames[at])
	}
	(*slot).Observe(took.Seconds())
	if granted, ok := reply.(*state.GrantReply); ok {
		m.leaseTTL.Observe(float64(granted.TTL))
	}
}

var successNames = [2]string{"false", "true"}

// request records the latency of a proposal. As in etcd, a proposal that the state machine rejected
// counts as a success, because the metric measures replication.
func (m *Metrics) request(r *state.Request, err error, took time.Duration) {
	op := operationOf(r)
	at := 1
	if err != nil && notApplied(err) {
		at = 0
	}
	slot := &m.requests[op][at]
	observer := slot.Load()
	if observer == nil {
		created := m.requestsVec.WithLabelValues(operationNames[op], successNames[at])
		observer = &created
		slot.Store(observer)
	}
	(*observer).Observe(took.Seconds())
}

// notApplied reports whether a proposal failed without a result from the state machine.
func notApplied(err error) bool {
	for _, reason := range []error{
		ErrStopped, ErrTooManyRequests, ErrTooLarge, ErrTimeout, ErrTimeoutLeaderFailed, ErrTimeoutConnection,
		context.Canceled, context.DeadlineExceeded,
	} {
		if errors.Is(err, reason) {
			return true
		}
	}
	return false
}

// snapshot records the timing of a Raft snapshot. The membership was encoded between began and
// encoded, and the file was written and synced between encoded and saved.
func (m *Metrics) snapshot(began, encoded, saved time.Time) {
	m.snapEncode.Observe(encoded.Sub(began).Seconds())
	m.snapSync.Observe(saved.Sub(encoded).Seconds())
	m.snapTotal.Observe(saved.Sub(began).Seconds())
}

// sweepStarted records the start of a removal, which includes computing its hash if one is needed.
func (m *Metrics) sweepStarted(began time.Time) {
	if m.sweep.began.IsZero() {
		m.sweep.began = began
	}
}

// sweepStepDone records one step of a removal and, if last is true, the whole removal. The applier is
// blocked for one step at a time, and each step changes both the index and the rows. The result is
// the duration of the removal so far.
func (m *Metrics) sweepStepDone(began, ended time.Time, last bool) time.Duration {
	m.sweepStarted(began)
	s := &m.sweep
	held := ended.Sub(began)
	s.held += held
	m.sweepStep.Observe(milliseconds(held))
	took := ended.Sub(s.began)
	if !last {
		return took
	}
	m.sweepHeld.Observe(milliseconds(s.held))
	m.sweepsTotal.Observe(milliseconds(took))
	m.sweepLast.Set(float64(ended.Unix()))
	*s = sweepTiming{}
	return took
}

func milliseconds(d time.Duration) float64 { return d.Seconds() * 1000 }

// operation identifies a command type in etcd's metric labels.
type operation int

const (
	opUnknown operation = iota
	opPut
	opTxn
	opRange
	opDelete
	opCompact
	opGrant
	opRevoke
	opCheckpoint
	opAlarm
	opVersion
	opAttributes
	opDowngrade
	opAuthenticate
	opAuthEnable
	opAuthDisable
	opAuthStatus
	opUserAdd
	opUserDelete
	opUserPassword
	opUserGrant
	opUserGet
	opUserRevoke
	opRoleAdd
	opRoleGrant
	opRoleGet
	opRoleRevoke
	opRoleDelete
	opUserList
	opRoleList
	operations
)

var operationNames = [operations]string{
	"unknown", "Put", "Txn", "Range", "DeleteRange", "Compaction", "LeaseGrant", "LeaseRevoke",
	"LeaseCheckpoint", "Alarm", "ClusterVersionSet", "ClusterMemberAttrSet", "DowngradeInfoSet",
	"Authenticate", "AuthEnable", "AuthDisable", "AuthStatus",
	"AuthUserAdd", "AuthUserDelete", "AuthUserChangePassword", "AuthUserGrantRole", "AuthUserGet", "AuthUserRevokeRole",
	"AuthRoleAdd", "AuthRoleGrantPermission", "AuthRoleGet", "AuthRoleRevokePermission", "AuthRoleDelete",
	"AuthUserList", "AuthRoleList",
}

func (o operation) String() string { return operationNames[o] }

func operationOf(r *state.Request) operation {
	switch {
	case r == nil:
		return opUnknown
	case r.Put != nil:
		return opPut
	case r.Txn != nil:
		return opTxn
	case r.Range != nil:
		return opRange
	case r.DeleteRange != nil:
		return opDelete
	case r.Compaction != nil:
		return opCompact
	case r.LeaseGrant != nil:
		return opGrant
	case r.LeaseRevoke != nil:
		return opRevoke
	case r.LeaseCheckpoint != nil:
		return opCheckpoint
	case r.Alarm != nil:
		return opAlarm
	case r.ClusterVersionSet != nil:
		return opVersion
	case r.ClusterMemberAttrSet != nil:
		return opAttributes
	case r.DowngradeInfoSet != nil:
		return opDowngrade
	case r.Authenticate != nil:
		return opAuthenticate
	}
	return authOperationOf(r)
}

// authOperationOf is the part of operationOf that handles authentication, user and role commands.
func authOperationOf(r *state.Request) operation {
	for _, o := range [...]struct {
		is bool
		as operation
	}{
		{r.AuthEnable != nil, opAuthEnable},
		{r.AuthDisable != nil, opAuthDisable},
		{r.AuthStatus != nil, opAuthStatus},
		{r.AuthUserAdd != nil, opUserAdd},
		{r.AuthUserDelete != nil, opUserDelete},
		{r.AuthUserChangePassword != nil, opUserPassword},
		{r.AuthUserGrantRole != nil, opUserGrant},
		{r.AuthUserGet != nil, opUserGet},
		{r.AuthUserRevokeRole != nil, opUserRevoke},
		{r.AuthRoleAdd != nil, opRoleAdd},
		{r.AuthRoleGrantPermission != nil, opRoleGrant},
		{r.AuthRoleGet != nil, opRoleGet},
		{r.AuthRoleRevokePermission != nil, opRoleRevoke},
		{r.AuthRoleDelete != nil, opRoleDelete},
		{r.AuthUserList != nil, opUserList},
		{r.AuthRoleList != nil, opRoleList},
	} {
		if o.is {
			return o.as
		}
	}
	return opUnknown
}

// Latencies returns the histograms of WAL syncs and of the puts and transactions that this member
// has proposed. Unlike gathering a registry, it reads no other metric.
func (m *Metrics) Latencies() (syncs, writes []*dto.Histogram) {
	for _, op := range [...]operation{opPut, opTxn} {
		if observer := m.requests[op][1].Load(); observer != nil {
			writes = append(writes, valueOf((*observer).(prometheus.Metric)).GetHistogram())
		}
	}
	return []*dto.Histogram{valueOf(m.walSync.(prometheus.Metric)).GetHistogram()}, writes
}

// LeaderChanges returns the number of leader changes that this member has seen.
func (m *Metrics) LeaderChanges() uint64 {
	return uint64(valueOf(m.leaderChanges).GetCounter().GetValue())
}

func valueOf(m prometheus.Metric) *dto.Metric {
	var value dto.Metric
	m.Write(&value) //nolint:errcheck // never fails for counters and histograms
	return &value
}
