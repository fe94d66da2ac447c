package config

import "time"

func memberOptions(c *Config) []*option {
	return []*option{
		{
			name: "name", value: text{&c.Member.Name}, defaultText: "default",
			help: "Human-readable name for this member.",
		},
		{
			name: "data-dir", value: text{&c.Member.DataDir}, accepts: "path",
			help: "Path to the data directory. Defaults to the unit's state directory under systemd, " +
				"and to NAME.etcd otherwise.",
		},
		{
			name: "wal-dir", value: text{&c.Member.WALDir}, accepts: "path",
			help: "Path to a dedicated directory for the write-ahead log (WAL). " +
				"Set it to put the WAL on a separate disk. By default, the WAL is in the data directory.",
		},
		{
			name: "snapshot-count", value: number[uint64]{&c.Raft.SnapshotCount}, defaultText: "10000",
			accepts: "number of entries",
			help:    "Number of committed entries between Raft snapshots. 0 selects the default.",
		},
		{
			name: "snapshot-catchup-entries", value: number[uint64]{&c.Raft.SnapshotCatchupEntries}, defaultText: "5000",
			accepts: "number of entries",
			help:    "Number of Raft log entries retained after a snapshot, so that slow followers can catch up from the log.",
		},
		{
			name: "heartbeat-interval", value: wholeUnits{&c.Raft.HeartbeatInterval, time.Millisecond}, defaultText: "100",
			flags: clusterWide,
			help:  "Interval between the leader's heartbeats. Use the same value on all members.",
		},
		{
			name: "election-timeout", value: wholeUnits{&c.Raft.ElectionTimeout, time.Millisecond}, defaultText: "1000",
			flags: clusterWide,
			help: "Time that a follower waits without hearing from a leader before it starts an election. " +
				"It must be at least 5 heartbeat intervals and at most 50 s. Increase it on high-latency networks. " +
				"Use the same value on all members.",
		},
		{
			name: "initial-election-tick-advance", value: boolean{&c.Raft.InitialTickAdvance}, defaultText: "true",
			help: "Shortens the first election timeout at startup if the other members are reachable.",
		},
		{
			name: "listen-peer-urls", value: urls{&c.Listen.Peer, "http://localhost:2380"},
			defaultText: "http://localhost:2380",
			help:        "URLs to listen on for peer traffic from other members.",
		},
		{
			name: "listen-client-urls", value: urls{&c.Listen.Client, "http://localhost:2379"},
			defaultText: "http://localhost:2379",
			help: "URLs to listen on for client traffic. " +
				"They serve gRPC, and also HTTP unless listen-client-http-urls is set.",
		},
		{
			name: "listen-client-http-urls", value: urls{&c.Listen.ClientHTTP, ""},
			help: "URLs to listen on for HTTP client traffic only. If set, listen-client-urls serves only gRPC.",
		},
		{
			name: "max-snapshots", value: number[uint]{&c.Raft.MaxSnapshots}, defaultText: "5", accepts: "number of files",
			help: "Maximum number of snapshot files to retain. 0 means unlimited. etcd has deprecated this option.",
		},
		{
			name: "max-wals", value: number[uint]{&c.Raft.MaxWALs}, defaultText: "5", accepts: "number of files",
			help: "Maximum number of WAL files to retain. 0 means unlimited.",
		},
		{
			name: "memory-mlock", value: boolean{&c.Member.MemoryLock}, defaultText: "false",
			help: "Locks the database pages in memory, so that the kernel does not evict them.",
		},
		{
			name: "quota-backend-bytes", value: size{&c.Store.QuotaBytes, true}, defaultText: "0", flags: clusterWide,
			help: "Database quota. When the space in use exceeds it, kvd raises the NOSPACE alarm and rejects writes. " +
				"Unlike in etcd, free pages do not count. 0 means 2 GiB, and a negative value disables the quota. " +
				"Use the same value on all members.",
		},
		{
			name: "backend-bbolt-freelist-type", value: text{&c.Store.FreelistType}, defaultText: "map",
			accepts: "array or map",
			help:    "Type of freelist that the bbolt database uses to track free pages.",
		},
		{
			name: "backend-batch-interval", value: duration{&c.legacy.batchInterval}, defaultText: "0",
			help: "etcd's name for flush-interval. If it is 0, flush-interval applies.",
		},
		{
			name: "backend-batch-limit", value: number[int]{&c.Store.BatchLimit}, defaultText: "0", accepts: "number of rows",
			help: "Accepted for compatibility. It has no effect: kvd flushes to the database based on " +
				"flush-interval and memory use.",
		},
		{
			name: "max-txn-ops", value: number[uint]{&c.Limits.TxnOps}, defaultText: "128", accepts: "number of operations",
			flags: clusterWide,
			help:  "Maximum number of operations in a transaction. Use the same value on all members.",
		},
		{
			name: "max-request-bytes", value: size{&c.Limits.RequestBytes, false}, defaultText: "1572864", flags: clusterWide,
			help: "Maximum size of a client request. Increase it to store larger values. Use the same value on all members.",
		},
		{
			name: "max-concurrent-streams", value: number[uint32]{&c.Limits.ConcurrentStreams}, defaultText: "4294967295",
			accepts: "number of streams", flags: inherited,
			help: "Maximum number of concurrent streams on each client connection.",
		},
		{
			name: "grpc-keepalive-min-time", value: duration{&c.GRPC.KeepAliveMinTime}, defaultText: "5s",
			flags: inherited,
			help:  "Minimum interval between a client's keepalive pings. kvd disconnects clients that ping more often.",
		},
		{
			name: "grpc-keepalive-interval", value: duration{&c.GRPC.KeepAliveInterval}, defaultText: "2h",
			help: "Idle time after which kvd sends a keepalive ping to a client. 0 disables pings.",
		},
		{
			name: "grpc-keepalive-timeout", value: duration{&c.GRPC.KeepAliveTimeout}, defaultText: "20s",
			help: "Time to wait for a client to respond to a keepalive ping. 0 disables the timeout.",
		},
		{
			name: "socket-reuse-port", value: boolean{&c.Listen.ReusePort}, defaultText: "false",
			help: "Sets SO_REUSEPORT on listeners, which allows several processes to bind the same address.",
		},
		{
			name: "socket-reuse-address", value: boolean{&c.Listen.ReuseAddress}, defaultText: "false",
			help: "Sets SO_REUSEADDR on listeners, which allows binding an address that is in the TIME_WAIT state.",
		},
		{
			name: "enable-grpc-gateway", value: boolean{&c.HTTP.Gateway}, defaultText: "true",
			help: "Serves the HTTP/JSON API (gRPC gateway) under /v3/.",
		},
		{
			name: "raft-read-timeout", value: duration{&c.Raft.ReadTimeout}, defaultText: "5s",
			help: "Read timeout for peer connections. The minimum is 5s.",
		},
		{
			name: "raft-write-timeout", value: duration{&c.Raft.WriteTimeout}, defaultText: "5s",
			help: "Write timeout for peer connections. The minimum is 5s.",
		},
		{
			name: "feature-gates", value: gates{&c.Gates}, accepts: "list of GATE=true or GATE=false",
			help: "Enables or disables alpha and beta features. The feature gates are: " + gateNames() +
				". Unlike in etcd, CompactHashCheck and InitialCorruptCheck are enabled by default. " +
				"So is WatchEagerProgress, which etcd does not have: for 500 ms after a progress request, it notifies " +
				"a watch stream of new revisions.",
		},
	}
}
