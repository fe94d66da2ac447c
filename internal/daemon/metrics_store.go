package daemon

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
		gauge("kvd_flush_pending_entries", "Raft log entries that are applied but not yet committed to the database.",
			func(r *sample) uint64 {
				return r.status.Applied - min(r.status.Stored, r.status.Applied)
			}),
	}
}
