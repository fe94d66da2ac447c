package daemon

import (
	"fmt"
	"os"
	"runtime"

	"golang.org/x/sys/unix"

	"kvd/internal/health"
	"kvd/internal/state/member"
)

// memberFamilies returns the metrics about the member's identity, versions and cluster.
func memberFamilies() []family {
	return []family{
		labeled("etcd_server_id", "This member's ID in hexadecimal, as a label; always 1.", []string{"server_id"},
			func(r *sample, emit emitFunc) { emit(1, r.id.String()) }),
		labeled("etcd_server_version", "The etcd version that this server is compatible with, as a label; always 1.",
			[]string{"server_version"},
			func(_ *sample, emit emitFunc) { emit(1, member.EtcdVersion) }),
		labeled("etcd_server_go_version", "The Go version that this server was built with, as a label; always 1.",
			[]string{"server_go_version"},
			func(_ *sample, emit emitFunc) { emit(1, runtime.Version()) }),
		labeled("etcd_cluster_version", "The version that the cluster has agreed on, as a label; always 1.", []string{"cluster_version"},
			func(r *sample, emit emitFunc) {
				if v := r.view.Members.ClusterVersion(); v.Known() {
					emit(1, fmt.Sprintf("%d.%d", v.Major, v.Minor))
				}
			}),
		labeled("etcd_server_feature_enabled", "Whether the feature gate is enabled (1) or not (0).", []string{"name", "stage"}, emitGates),
		labeled("etcd_network_known_peers", "Known members: 1 for a current member, 0 for a removed one.",
			[]string{"Local", "Remote"}, emitMembers),
		labeled("etcd_debugging_server_alarms", "Active alarms, as labels; always 1.", []string{"server_id", "alarm_type"}, emitAlarms),
		gauge("etcd_server_is_learner", "Whether this member is a learner (1) or not (0).", func(r *sample) int {
			self, _ := r.view.Members.Member(r.id)
			return int(boolToFloat(self.Learner))
		}),
		gauge("kvd_voters", "The number of voters in this member's member list.",
			func(r *sample) int { return len(member.Voters(r.view.Members.Members())) }),
		gauge("kvd_leader_priority", "This member's leader-priority; 0 for a tie-breaker.",
			func(r *sample) uint64 { return uint64(r.priority) }),
		gauge("etcd_debugging_auth_revision", "The current revision of the users and roles.",
			func(r *sample) uint64 { return r.view.Users.Revision() }),
	}
}

func emitGates(r *sample, emit emitFunc) {
	for _, g := range r.gates {
		stage := "ALPHA"
		if g.Beta {
			stage = "BETA"
		}
		emit(boolToFloat(g.On), string(g.Gate), stage)
	}
}

func emitMembers(r *sample, emit emitFunc) {
	self := r.id.String()
	for _, m := range r.view.Members.Members() {
		emit(1, self, m.ID.String())
	}
	for _, id := range r.view.Members.RemovedIDs() {
		emit(0, self, id.String())
	}
}

func emitAlarms(r *sample, emit emitFunc) {
	for _, a := range r.view.Alarms {
		emit(1, a.Member.String(), a.Type.String())
	}
}

// conditionFamilies returns the metrics about conditions that impair the member. Unlike the disk
// latency histograms, they account for a write that is still in progress.
func conditionFamilies() []family {
	return []family{
		labeled("kvd_symptom", "Whether this member currently has the symptom (1) or not (0).",
			[]string{"kind"}, func(r *sample, emit emitFunc) {
				present := r.symptoms()
				for _, code := range health.Codes() {
					emit(boolToFloat(present.Has(code)), string(code))
				}
			}),
		labeled("kvd_stall_seconds", "How long a stage of the write path has been stalled; 0 if it is not.",
			[]string{"stage"}, func(r *sample, emit emitFunc) {
				c := r.status.Condition
				emit(c.WAL.Hung.Seconds(), "wal")
				emit(c.Database.Hung.Seconds(), "database")
				emit(c.ApplyStalled.Seconds(), "apply")
				emit(c.CommitStalled.Seconds(), "commit")
			}),
		labeled("kvd_disk_write_latency_seconds",
			"Median duration of durable writes over the last ten seconds, including a write in progress.",
			[]string{"file"}, func(r *sample, emit emitFunc) {
				emit(r.status.Condition.WAL.Latency.Seconds(), "wal")
				emit(r.status.Condition.Database.Latency.Seconds(), "database")
			}),
	}
}

// keyFamilies returns the metrics of the keyspace and the leases.
func keyFamilies() []family {
	return []family{
		gauge("etcd_debugging_mvcc_current_revision", "The current revision.",
			func(r *sample) int64 { return r.view.Keys.Revision() }),
		gauge("etcd_debugging_mvcc_compact_revision", "The revision of the last compaction, or -1 before the first compaction.",
			func(r *sample) int64 { return r.view.Keys.Compacted() }),
		gauge("etcd_debugging_mvcc_keys_total", "Number of live keys.",
			func(r *sample) int { return r.view.Keys.LiveKeys() }),
		gauge("etcd_debugging_mvcc_total_put_size_in_bytes", "Total size of the keys and values of all puts since startup, in bytes.",
			func(r *sample) uint64 { return r.counts.PutBytes }),
		counter("etcd_mvcc_range_total", "Range operations since startup, including those in transactions.",
			func(r *sample) uint64 { return r.counts.Ranges }),
		counter("etcd_mvcc_put_total", "Put operations since startup, including those in transactions.",
			func(r *sample) uint64 { return r.counts.Puts }),
		counter("etcd_mvcc_delete_total", "DeleteRange operations since startup, including those in transactions.",
			func(r *sample) uint64 { return r.counts.Deletes }),
		counter("etcd_mvcc_txn_total", "Transactions with more than one operation since startup.",
			func(r *sample) uint64 { return r.counts.Txns }),
		counter("etcd_debugging_mvcc_db_compaction_keys_total", "Key revisions removed by compaction since startup.",
			func(r *sample) uint64 { return r.counts.Removed }),
		counter("etcd_debugging_lease_granted_total", "Leases granted since startup.",
			func(r *sample) uint64 { return r.counts.Granted }),
		counter("etcd_debugging_lease_revoked_total", "Leases revoked since startup, including expired leases.",
			func(r *sample) uint64 { return r.counts.Revoked }),
		gauge("kvd_leases", "Number of active leases.",
			func(r *sample) int { return r.view.Leases.Len() }),
		gauge("kvd_value_cache_bytes", "Size of the values cached in memory after being written to the database, in bytes.",
			func(r *sample) int64 { return r.view.Keys.CacheBytes() }),
		gauge("kvd_value_cache_limit_bytes", "Upper limit of kvd_value_cache_bytes.",
			func(r *sample) int64 { return r.cache }),
	}
}

// storeFamilies returns the metrics about the database file and the writes that are pending for it.
func storeFamilies() []family {
	return []family{
		gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the database in bytes, including free pages.",
			func(r *sample) int64 { return r.store.Size() }),
		gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Size of the database in bytes, excluding free pages.",
			func(r *sample) int64 { return r.store.InUse() }),
		gauge("etcd_mvcc_db_open_read_transactions", "Number of open read transactions on the database.",
			func(r *sample) int { return r.store.OpenReads() }),
		gauge("etcd_server_quota_backend_bytes",
			"Database size in bytes at which the NOSPACE alarm is raised; negative if there is no quota.",
			func(r *sample) int64 { return r.quota }),
		gauge("kvd_flush_pending_bytes", "Size of the records that are durable in the WAL but not yet committed to the database, in bytes.",
			func(r *sample) int { return r.replica.Pending() }),
		gauge("kvd_flush_pending_limit_bytes", "Value of kvd_flush_pending_bytes at which writes block.",
			func(r *sample) int { return r.maxPending }),
		gauge("kvd_flush_pending_entries", "Raft log entries that are applied but not yet committed to the database.",
			func(r *sample) uint64 {
				return r.status.Applied - min(r.status.Stored, r.status.Applied)
			}),
	}
}

// processFamilies returns the process metrics that the Prometheus library's collectors do not
// provide.
func processFamilies() []family {
	return []family{
		labeled("os_fd_used", "Number of open file descriptors.", nil, func(_ *sample, emit emitFunc) {
			if n, err := openFiles(); err == nil {
				emit(float64(n))
			}
		}),
		labeled("os_fd_limit", "Maximum number of open file descriptors.", nil, func(_ *sample, emit emitFunc) {
			var limit unix.Rlimit
			if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err == nil {
				emit(float64(limit.Cur))
			}
		}),
	}
}

// openFiles counts the open file descriptors of the process, excluding the one that it uses to list
// them.
func openFiles() (int, error) {
	dir, err := os.Open("/proc/self/fd")
	if err != nil {
		return 0, err
	}
	defer dir.Close()
	names, err := dir.Readdirnames(-1)
	return max(len(names)-1, 0), err
}
