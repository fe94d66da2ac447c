package config

import "time"

func serviceOptions() []*option {
	return []*option{
		{
			name: "auth-token", section: sectionAuth, defaultText: "simple", values: "simple, or jwt and its options",
			help: "Kind of token that a user gets for a password.",
			bind: func(c *Config) value { return text{&c.Auth.Token} },
		},
		{
			name: "bcrypt-cost", section: sectionAuth, defaultText: "10", values: "4 to 31",
			help: "Cost of hashing a password.",
			bind: func(c *Config) value { return number[int]{&c.Auth.BcryptCost, 0} },
		},
		{
			name: "auth-token-ttl", section: sectionAuth, defaultText: "300",
			help: "Life of a token.",
			bind: func(c *Config) value { return wholeUnits{&c.Auth.TokenTTL, time.Second} },
		},
		{
			name: "enable-pprof", section: sectionMonitoring, defaultText: "false",
			help: "Serve profiles below /debug/pprof/ on the client URLs.",
			bind: func(c *Config) value { return boolean{&c.HTTP.Pprof} },
		},
		{
			name: "metrics", section: sectionMonitoring, defaultText: "basic", values: "basic or extensive",
			help: "Detail of the metrics; extensive adds histograms of gRPC calls.",
			bind: func(c *Config) value { return text{&c.HTTP.Metrics} },
		},
		{
			name: "listen-metrics-urls", section: sectionMonitoring,
			help: "URLs to listen on for metrics and health alone. https uses the certificate for clients.",
			bind: func(c *Config) value { return urls{&c.Listen.Metrics, ""} },
		},
	}
}

func observeOptions() []*option {
	return []*option{
		{
			name: "logger", section: sectionLog, defaultText: "zap", values: "zap",
			help: "Accepted for etcd's sake; the only value is zap.",
			bind: func(c *Config) value { return text{&c.Log.Logger} },
		},
		{
			name: "log-outputs", section: sectionLog, defaultText: "default",
			values: "list of default, stderr, stdout, systemd/journal and paths",
			help:   "Where the log goes; default is standard error.",
			bind:   func(c *Config) value { return set{&c.Log.Outputs} },
		},
		{
			name: "log-level", section: sectionLog, defaultText: "info", flags: reloadable,
			help: "Level below which nothing is logged.",
			bind: func(c *Config) value { return level{&c.Log.Level} },
		},
		{
			name: "log-format", section: sectionLog, defaultText: "auto", values: "auto, json, text or journal", flags: kvdOnly,
			help: "How the log is written; auto means journal under systemd, else text. " +
				"etcd's console means text.",
			bind: func(c *Config) value { return text{&c.Log.Format} },
		},
		{
			name: "enable-log-rotation", section: sectionLog, defaultText: "false",
			help: "Rotate the one file that log-outputs names.",
			bind: func(c *Config) value { return boolean{&c.Log.Rotation} },
		},
		{
			name: "log-rotation-config-json", section: sectionLog, values: "JSON object",
			defaultText: `{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}`,
			help:        "How: maxsize in MB, maxage in days (0: no limit), maxbackups (0: no limit), localtime, compress.",
			bind:        func(c *Config) value { return text{&c.Log.RotationJSON} },
		},
		{
			name: "warning-unary-request-duration", section: sectionLog, defaultText: "300ms",
			help: "Time after which a request is logged as slow (0 means the default).",
			bind: func(c *Config) value { return duration{&c.Limits.WarnUnary} },
		},
		{
			name: "enable-distributed-tracing", section: sectionTracing, defaultText: "false",
			help: "Send spans of requests to a collector.",
			bind: func(c *Config) value { return boolean{&c.Tracing.Enabled} },
		},
		{
			name: "distributed-tracing-address", section: sectionTracing, defaultText: "localhost:4317",
			help: "Address of the collector.",
			bind: func(c *Config) value { return text{&c.Tracing.Address} },
		},
		{
			name: "distributed-tracing-service-name", section: sectionTracing, defaultText: "etcd",
			help: "Name of the service in the spans, the same on all members.",
			bind: func(c *Config) value { return text{&c.Tracing.ServiceName} },
		},
		{
			name: "distributed-tracing-instance-id", section: sectionTracing,
			help: "Name of this member in the spans.",
			bind: func(c *Config) value { return text{&c.Tracing.InstanceID} },
		},
		{
			name: "distributed-tracing-sampling-rate", section: sectionTracing, defaultText: "0", values: "0 to 1000000",
			help: "How many of a million requests are traced.",
			bind: func(c *Config) value { return number[int]{&c.Tracing.SamplingRate, 0} },
		},
	}
}

func featureOptions() []*option {
	return []*option{
		{
			name: "corrupt-check-time", section: sectionFeatures, defaultText: "10m",
			help: "Time between two checks that all members hold the same data (0 means never; etcd's default is 0). After a check the leader rests at least 20 times as long as it took.",
			bind: func(c *Config) value { return duration{&c.Checks.CorruptInterval} },
		},
		{
			name: "compact-hash-check-time", section: sectionFeatures, defaultText: "1m",
			help: "Time between two checks of the hashes that members computed at a compaction, unless gate CompactHashCheck is off.",
			bind: func(c *Config) value { return duration{&c.Checks.CompactHashInterval} },
		},
		{
			name: "compaction-batch-limit", section: sectionFeatures, defaultText: "1000", values: "number of revisions",
			help: "Number of revisions that a compaction removes at once (0 means the default).",
			bind: func(c *Config) value { return number[int]{&c.Compaction.BatchLimit, 0} },
		},
		{
			name: "compaction-sleep-interval", section: sectionFeatures, defaultText: "10ms",
			help: "Least time between two such batches; each also waits until what the one before changed is on disk, and up to three times this time after one that took long (0 means the default).",
			bind: func(c *Config) value { return duration{&c.Compaction.SleepInterval} },
		},
		{
			name: "watch-progress-notify-interval", section: sectionFeatures, defaultText: "10m",
			help: "Time after which an idle watcher that asked for it is told the revision (0 means the default; at least 100ms).",
			bind: func(c *Config) value { return duration{&c.Watch.ProgressInterval} },
		},
		{
			name: "warning-apply-duration", section: sectionFeatures, defaultText: "100ms",
			help: "Time after which an apply is logged as slow.",
			bind: func(c *Config) value { return duration{&c.Store.WarnApply} },
		},
		{
			name: "bootstrap-defrag-threshold-megabytes", section: sectionFeatures, defaultText: "0", values: "number of MiB",
			help: "Defragment the store at start if that frees at least this much (0 means never).",
			bind: func(c *Config) value { return number[uint]{&c.Store.DefragAtStartMiB, 0} },
		},
		{
			name: "downgrade-check-time", section: sectionFeatures, defaultText: "5s",
			help: "Time between two looks at whether a downgrade is under way.",
			bind: func(c *Config) value { return duration{&c.Checks.DowngradeInterval} },
		},
	}
}

func ownOptions() []*option {
	return []*option{
		{
			name: "config-file", section: sectionOwn, values: "path", flags: kvdOnly | notInFile,
			help: "File of options in TOML, merged with flags and variables. Not set: " + DefaultFile + " if it exists. It may be etcd's own file (YAML or JSON); then only options that etcd does not have are taken from elsewhere, too, as etcd reads nothing beside it.",
			bind: func(c *Config) value { return text{&c.legacy.configFile} },
		},
		{
			name: "allow-insecure-listen", section: sectionOwn, defaultText: "false", flags: kvdOnly,
			help: "Listen for clients and members in plain text beyond this machine. Not set: it is warned about, and refused when authentication is on.",
			bind: func(c *Config) value { return boolean{&c.Listen.AllowPlain} },
		},
		{
			name: "local-socket", section: sectionOwn, values: "path, or none", flags: kvdOnly,
			help: "Socket by which root and the service's group reach this member without a password, known by who they are (system-users). Not set: kvd.sock in the unit's runtime directory, if there is one.",
			bind: func(c *Config) value { return text{&c.Listen.Local} },
		},
		{
			name: "system-users", section: sectionOwn, defaultText: "root=root", values: "list of SYSTEMUSER=USER", flags: kvdOnly | reloadable,
			help: "Which user of the cluster a system user is who comes by local-socket, once authentication is on. A system user is a name or a number; * is everybody else who may open the socket. Who is not in it needs a password. Not set: where the cluster signs its own certificates, the user that the member runs as is root, too.",
			bind: func(c *Config) value { return set{&c.Auth.SystemUsers} },
		},
		{
			name: "listen-ui-urls", section: sectionOwn, flags: kvdOnly,
			help: "URLs to serve the member's page on, with the TLS and the users of the client URLs. Not set: only 'kvctl ui' opens it, on loopback.",
			bind: func(c *Config) value { return urls{&c.Listen.UI, ""} },
		},
		{
			name: "value-cache-bytes", section: sectionOwn, defaultText: "64MiB", flags: kvdOnly,
			help: "Memory for the values of the latest revisions (0 means none). Those that nobody has read take a quarter of it at most.",
			bind: func(c *Config) value { return size{&c.Store.ValueCacheBytes, false} },
		},
		{
			name: "flush-interval", section: sectionOwn, defaultText: "100ms", flags: kvdOnly,
			help: "Time that rows may wait before they are written to the store. Nothing acknowledged depends on it: the log has it.",
			bind: func(c *Config) value { return duration{&c.Store.FlushInterval} },
		},
		{
			name: "max-inflight-requests", section: sectionOwn, defaultText: "16384", values: "1 to 1000000", flags: kvdOnly,
			help: "Number of requests that run at once, of all clients together; more are refused (ResourceExhausted). Big ranges may take a quarter, writes and small ranges seven eighths; the rest is for revokes, members, alarms and health.",
			bind: func(c *Config) value { return number[uint]{&c.Limits.Inflight, 0} },
		},
		{
			name: "max-txn-keys", section: sectionOwn, defaultText: "400000", flags: kvdOnly,
			help: "Number of keys that a transaction which writes may visit, with the compares and operations of all its levels (0 means no limit). It may read and delete each key once besides. A larger one is refused (ResourceExhausted), because all members would write nothing else meanwhile.",
			bind: func(c *Config) value { return number[uint]{&c.Limits.TxnKeys, 0} },
		},
		{
			name: "max-watchers", section: sectionOwn, defaultText: "0", flags: kvdOnly,
			help: "Number of watchers of all clients together (0 means as many as fit into a sixteenth of the heap where memory is limited, and else no limit; negative no limit). One user or host may have them all; a quarter more is kept for those who have few.",
			bind: func(c *Config) value { return number[int]{&c.Limits.Watchers, 0} },
		},
		{
			name: "max-leases", section: sectionOwn, defaultText: "0", flags: kvdOnly,
			help: "Number of leases in the cluster up to which this member grants more to anybody. It is derived and shared as max-watchers is.",
			bind: func(c *Config) value { return number[int]{&c.Limits.Leases, 0} },
		},
		{
			name: "metrics-callers", section: sectionOwn, defaultText: "0", flags: kvdOnly,
			help: "Number of users and hosts, the busiest first, for which /metrics shows what they use. Everybody who can read /metrics then learns their names.",
			bind: func(c *Config) value { return number[uint]{&c.HTTP.MetricsCallers, 0} },
		},
		{
			name: "audit-log", section: sectionOwn, defaultText: "none", values: "none, writes or all", flags: kvdOnly,
			help: "Which calls are written to the log with who made them, on which keys, and what came of it: none, what changes something or was denied, or reads too. Values never are.",
			bind: func(c *Config) value { return text{&c.Log.Audit} },
		},
		{
			name: "range-memory-bytes", section: sectionOwn, defaultText: "1GiB", flags: kvdOnly,
			help: "Memory for the answers to ranges, of all clients together, until they are sent (0 means no limit). A range that does not fit is refused (ResourceExhausted).",
			bind: func(c *Config) value { return size{&c.Limits.RangeBytes, false} },
		},
		{
			name: "watch-stall-timeout", section: sectionOwn, defaultText: "5m", flags: kvdOnly,
			help: "Time after which a watch, a snapshot or a streamed range is ended whose client does not read (0 means never). Clients watch again from where they were.",
			bind: func(c *Config) value { return duration{&c.Watch.StallTimeout} },
		},
		{
			name: "quota-index-bytes", section: sectionOwn, defaultText: "0", flags: kvdOnly,
			help: "Memory for the keys and their history, at which the alarm NOSPACE is raised and writes are refused (0 means half of the heap where memory is limited, and else no quota; negative no quota).",
			bind: func(c *Config) value { return size{&c.Store.IndexQuotaBytes, true} },
		},
		{
			name: "auto-disarm-nospace", section: sectionOwn, defaultText: "true", flags: kvdOnly,
			help: "Lower this member's NOSPACE alarm when less than nine tenths of the quota are in use. false: somebody has to, as with etcd.",
			bind: func(c *Config) value { return boolean{&c.Store.AutoDisarm} },
		},
		{
			name: "auto-defrag-free-percent", section: sectionOwn, defaultText: "50", values: "0 to 100", flags: kvdOnly,
			help: "Defragment the database when so much of its file is free (0 means never). Members do it one after the other, the leader last, and serve meanwhile.",
			bind: func(c *Config) value { return number[uint]{&c.Store.DefragFreePercent, 0} },
		},
		{
			name: "auto-defrag-free-bytes", section: sectionOwn, defaultText: "256MiB", flags: kvdOnly,
			help: "And at least so much is free.",
			bind: func(c *Config) value { return size{&c.Store.DefragFreeBytes, false} },
		},
		{
			name: "auto-defrag-interval", section: sectionOwn, defaultText: "1m", flags: kvdOnly,
			help: "Time between two looks at whether to defragment; the same on all members. A member that has defragmented rests for half an hour at least.",
			bind: func(c *Config) value { return duration{&c.Store.DefragInterval} },
		},
		{
			name: "backup", section: sectionOwn, values: "list of file:///DIRECTORY and s3://BUCKET/PREFIX", flags: kvdOnly,
			help: "Where the leader sends every entry of the log within seconds, and now and then a snapshot, for 'kvd restore'; the same on all members. A directory must be one that all of them share. A bucket's server is named by ?endpoint=https://HOST:PORT or AWS_ENDPOINT_URL_S3, its credentials by AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY or by AWS_SHARED_CREDENTIALS_FILE, a private certificate authority by AWS_CA_BUNDLE.",
			bind: func(c *Config) value { return set{&c.Backup.Targets} },
		},
		{
			name: "backup-key-file", section: sectionOwn, flags: kvdOnly | path,
			help: "File with the key that encrypts backups, a line of 64 hexadecimal digits as 'openssl rand -hex 32' prints it; the same on all members. Keep a copy elsewhere: nobody can read a backup without it. To replace a key, put the new one before it.",
			bind: func(c *Config) value { return text{&c.Backup.KeyFile} },
		},
		{
			name: "backup-keep-all", section: sectionOwn, defaultText: "2", values: "days", flags: kvdOnly,
			help: "Days before the newest of which the backup keeps every moment (0 means that nothing is ever removed). Days on which nothing was sent do not count.",
			bind: func(c *Config) value { return number[uint]{&c.Backup.KeepAll, 0} },
		},
		{
			name: "backup-keep-daily", section: sectionOwn, defaultText: "30", values: "days", flags: kvdOnly,
			help: "Days before the newest of which it keeps a snapshot each.",
			bind: func(c *Config) value { return number[uint]{&c.Backup.KeepDaily, 0} },
		},
		{
			name: "backup-keep-log", section: sectionOwn, defaultText: "1GiB", flags: kvdOnly,
			help: "How large the log of a member may get, beyond max-wals, for a target that is away; what it still lacks then is lost for the backup, but for the next snapshot. Followers keep as much always, for any may have to go on. While the disk has less than 1 GiB free, nothing is kept for this.",
			bind: func(c *Config) value { return size{&c.Backup.KeepLog, false} },
		},
		{
			name: "backup-verify", section: sectionOwn, defaultText: "true", flags: kvdOnly,
			help: "Restore the newest backup each night beside the leader's data, which needs room for the database once more, and compare it with what the cluster has. Nothing old is removed from a backup that fails.",
			bind: func(c *Config) value { return boolean{&c.Backup.Verify} },
		},
		{
			name: "version", section: sectionOwn, defaultText: "false", flags: notInFile,
			help: "Print the version and exit.",
			bind: func(c *Config) value { return boolean{&c.legacy.version} },
		},
	}
}

func unsafeOptions() []*option {
	return []*option{
		{
			name: "force-new-cluster", section: sectionUnsafe, defaultText: "false",
			help: "Make a new cluster of this member alone out of its data. Left in place, it has no effect at later starts.",
			bind: func(c *Config) value { return boolean{&c.Unsafe.ForceNewCluster} },
		},
		{
			name: "unsafe-no-fsync", section: sectionUnsafe, defaultText: "false",
			help: "Do not wait for the disk. A crash of the machine loses acknowledged writes.",
			bind: func(c *Config) value { return boolean{&c.Unsafe.NoFsync} },
		},
	}
}
