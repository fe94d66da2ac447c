package daemon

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
