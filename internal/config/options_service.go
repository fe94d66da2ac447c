package config

import "time"

func authOptions(c *Config) []*option {
	return []*option{
		{
			name: "auth-token", value: text{&c.Auth.Token}, defaultText: "simple",
			accepts: "simple, or jwt and its options", flags: clusterWide,
			help: "Type of authentication token that kvd issues when a user logs in with a password. " +
				"Use the same value on all members.",
		},
		{
			name: "bcrypt-cost", value: number[int]{&c.Auth.BcryptCost}, defaultText: "10", accepts: "4 to 31",
			flags: inherited,
			help:  "bcrypt cost factor for hashing passwords. Higher values make both password guessing and logins slower.",
		},
		{
			name: "auth-token-ttl", value: wholeUnits{&c.Auth.TokenTTL, time.Second}, defaultText: "300", flags: clusterWide,
			help: "Time after its last use at which a simple authentication token expires. Use the same value on all members.",
		},
		{
			name: "initial-root-password-file", value: text{&c.Auth.RootPasswordFile}, flags: kvdOnly | path,
			help: "File with the password of the user root. A new cluster enables authentication with it before it serves a client. " +
				"Set it on all initial members. It has no effect on existing or restored data.",
		},
	}
}

func monitoringOptions(c *Config) []*option {
	return []*option{
		{
			name: "enable-pprof", value: boolean{&c.HTTP.Pprof}, defaultText: "false",
			help: "Serves Go runtime profiles under /debug/pprof/ on the client URLs.",
		},
		{
			name: "metrics", value: text{&c.HTTP.Metrics}, defaultText: "basic", accepts: "basic or extensive",
			help: "Level of detail of the metrics. The extensive level adds histograms of gRPC requests.",
		},
		{
			name: "listen-metrics-urls", value: urls{&c.Listen.Metrics, ""},
			help: "Additional URLs that serve only the metrics and health endpoints. " +
				"An https URL uses the same certificate as the client URLs.",
		},
	}
}

func logOptions(c *Config) []*option {
	return []*option{
		{
			name: "logger", value: text{&c.Log.Logger}, defaultText: "zap", accepts: "zap",
			help: "Accepted for compatibility with etcd. The only valid value is zap.",
		},
		{
			name: "log-outputs", value: set{&c.Log.Outputs}, defaultText: "default",
			accepts: "list of default, stderr, stdout, systemd/journal and paths",
			help:    "Destinations for log messages. With 'default', kvd logs to standard error.",
		},
		{
			name: "log-level", value: level{&c.Log.Level}, defaultText: "info", flags: reloadable,
			help: "Minimum severity of the messages that are logged.",
		},
		{
			name: "log-format", value: text{&c.Log.Format}, defaultText: "auto", accepts: "auto, json, text or journal",
			flags: kvdOnly,
			help: "Format of log messages. With 'auto', kvd uses 'journal' under systemd and 'text' otherwise. " +
				"etcd's 'console' is an alias for 'text'.",
		},
		{
			name: "enable-log-rotation", value: boolean{&c.Log.Rotation}, defaultText: "false",
			help: "Enables log rotation. log-outputs must contain exactly one file.",
		},
		{
			name: "log-rotation-config-json", value: text{&c.Log.RotationJSON}, accepts: "JSON object",
			defaultText: `{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}`,
			help: "Log rotation settings: maxsize (in MB), maxage (in days; 0 means no limit), " +
				"maxbackups (0 means no limit), localtime and compress.",
		},
		{
			name: "warning-unary-request-duration", value: duration{&c.Limits.WarnUnary}, defaultText: "300ms",
			help: "Requests that take longer than this are logged as slow. 0 selects the default.",
		},
	}
}

func tracingOptions(c *Config) []*option {
	return []*option{
		{
			name: "enable-distributed-tracing", value: boolean{&c.Tracing.Enabled}, defaultText: "false",
			help: "Sends request traces to an OpenTelemetry collector.",
		},
		{
			name: "distributed-tracing-address", value: text{&c.Tracing.Address}, defaultText: "localhost:4317",
			help: "Address of the OpenTelemetry collector.",
		},
		{
			name: "distributed-tracing-service-name", value: text{&c.Tracing.ServiceName}, defaultText: "etcd",
			flags: clusterWide,
			help:  "Service name reported in traces. Use the same value on all members.",
		},
		{
			name: "distributed-tracing-instance-id", value: text{&c.Tracing.InstanceID},
			help: "Instance ID that identifies this member in traces.",
		},
		{
			name: "distributed-tracing-sampling-rate", value: number[int]{&c.Tracing.SamplingRate}, defaultText: "0",
			accepts: "0 to 1000000",
			help:    "Number of requests to trace per million.",
		},
	}
}

func featureOptions(c *Config) []*option {
	return []*option{
		{
			name: "corrupt-check-time", value: duration{&c.Checks.CorruptInterval}, defaultText: "10m",
			flags: inherited,
			help: "Interval between corruption checks, which verify that all members have the same data. " +
				"After each check, the leader waits at least 20 times as long as the check took. " +
				"0 disables the checks. In etcd, they are disabled by default.",
		},
		{
			name: "compact-hash-check-time", value: duration{&c.Checks.CompactHashInterval}, defaultText: "1m",
			flags: inherited,
			help: "Interval between comparisons of the hashes that members compute during compaction. " +
				"Ignored if the CompactHashCheck feature gate is disabled.",
		},
		{
			name: "compaction-batch-limit", value: number[int]{&c.Compaction.BatchLimit}, defaultText: "1000",
			accepts: "number of revisions", flags: inherited,
			help: "Maximum number of revisions that compaction removes in one batch. 0 selects the default.",
		},
		{
			name: "compaction-sleep-interval", value: duration{&c.Compaction.SleepInterval}, defaultText: "10ms",
			flags: inherited,
			help: "Minimum pause between compaction batches. After a slow batch, the pause can be up to three times as " +
				"long. Each batch also waits until the previous one is on disk. A batch that " +
				"would rewrite much of the database is split, and so is its pause. A longer interval than the default, " +
				"or a lower compaction-batch-limit, also slows down the compaction's hash. 0 selects the default.",
		},
		{
			name: "watch-progress-notify-interval", value: duration{&c.Watch.ProgressInterval}, defaultText: "10m",
			flags: inherited,
			help: "Interval between progress notifications for idle watchers that request them. The minimum is 100ms. " +
				"0 selects the default.",
		},
		{
			name: "warning-apply-duration", value: duration{&c.Store.WarnApply}, defaultText: "100ms",
			help: "Entries that take longer than this to apply are logged as slow.",
		},
		{
			name: "bootstrap-defrag-threshold-megabytes", value: number[uint]{&c.Store.DefragAtStartMiB}, defaultText: "0",
			accepts: "number of MiB",
			help: "Defragments the database at startup if that would free at least this much space. " +
				"0 disables defragmentation at startup.",
		},
		{
			name: "downgrade-check-time", value: duration{&c.Checks.DowngradeInterval}, defaultText: "5s",
			help: "Interval between checks of the cluster's downgrade status.",
		},
	}
}

func extensionOptions(c *Config) []*option {
	return []*option{
		{
			name: "config-file", value: text{&c.legacy.configFile}, accepts: "path", flags: kvdOnly | notInFile,
			help: "Path to the TOML configuration file, which is merged with flags and environment variables. " +
				"Defaults to " + DefaultFile + " if that file exists. An etcd configuration file (YAML or JSON) is " +
				"also accepted. With an etcd configuration file, kvd ignores flags and environment variables, " +
				"except those for kvd-only options.",
		},
		{
			name: "allow-insecure-listen", value: boolean{&c.Listen.AllowPlain}, defaultText: "false", flags: kvdOnly,
			help: "Allows unencrypted client and peer listeners on non-loopback addresses. Without this option, " +
				"kvd warns about such a listener. If authentication is enabled, kvd fails to start instead.",
		},
		{
			name: "local-socket", value: text{&c.Listen.Local}, accepts: "path, or none", flags: kvdOnly,
			help: "Unix socket through which root and the service's group can connect without a password. " +
				"kvd identifies the client by its Unix user (see system-users). " +
				"Defaults to kvd.sock in the unit's runtime directory, if there is one.",
		},
		{
			name: "system-users", value: set{&c.Auth.SystemUsers}, defaultText: "root=root",
			accepts: "list of SYSTEMUSER=USER", flags: kvdOnly | reloadable,
			help: "Maps Unix users that connect through local-socket to kvd users when authentication is enabled. " +
				"Specify a Unix user by name or UID; * matches any other user that can open the socket. " +
				"Unmapped users need a password. If this option is not set and the cluster uses the built-in CA, " +
				"the user that runs the member is also mapped to root.",
		},
		{
			name: "listen-ui-urls", value: urls{&c.Listen.UI, ""}, flags: kvdOnly,
			help: "URLs to listen on for the web UI, which uses the same TLS settings and users as the client URLs. " +
				"If not set, the web UI is available only on loopback, through 'kvctl ui'.",
		},
		{
			name: "allow-ui-edit", value: boolean{&c.Listen.AllowUIEdit}, defaultText: "false", flags: kvdOnly,
			help: "Allows users of this member's web UI to create, edit and delete the keys that their roles can read " +
				"and write. Kubernetes objects stay read-only.",
		},
		{
			name: "value-cache-bytes", value: size{&c.Store.ValueCacheBytes, false}, defaultText: "64MiB", flags: kvdOnly,
			help: "Size of the cache for the latest values of keys. Values that were written but not yet read use at " +
				"most 25% of the cache, and are not cached if they exceed 1KiB. 0 disables the cache.",
		},
		{
			name: "flush-interval", value: duration{&c.Store.FlushInterval}, defaultText: "100ms", flags: kvdOnly,
			help: "Maximum time that changes stay in memory before they are flushed to the database. " +
				"If it is not set, a steady stream of small changes may wait for up to 1s, which saves disk writes. " +
				"It does not affect durability, because acknowledged writes are already in the WAL.",
		},
		{
			name: "max-inflight-requests", value: number[uint]{&c.Limits.Inflight}, defaultText: "16384",
			accepts: "1 to 1000000", flags: kvdOnly | inherited,
			help: "Maximum number of concurrent requests across all clients. " +
				"Further requests wait up to the request timeout and are then rejected (ResourceExhausted). " +
				"Large range requests may use up to 25% of the limit. Writes and small range requests may use up to " +
				"87.5%. The rest is reserved for urgent requests (lease revocations, membership, alarms and health) " +
				"and for clients that use less than their fair share.",
		},
		{
			name: "max-txn-keys", value: number[uint]{&c.Limits.TxnKeys}, defaultText: "200000", flags: kvdOnly | inherited,
			help: "Maximum number of keys that a write transaction may visit in its comparisons and operations, " +
				"including nested ones. Each key may be compared once, read once and deleted once without counting " +
				"toward the limit. Count-only reads never count. A transaction that exceeds the limit is rejected " +
				"(ResourceExhausted), because it would block all other writes on every member. 0 means no limit.",
		},
		{
			name: "max-watchers", value: number[int]{&c.Limits.Watchers}, defaultText: "0", flags: kvdOnly | inherited,
			help: "Maximum number of watchers across all clients. One user or host may use the whole limit. " +
				"Once the limit is reached, a reserve of 25% remains for clients that have no more watchers than what " +
				"is left of that reserve. 0 selects the number of watchers that fit in 1/16 of the heap, " +
				"or no limit if kvd has no memory limit. A negative value means no limit.",
		},
		{
			name: "max-leases", value: number[int]{&c.Limits.Leases}, defaultText: "0", flags: kvdOnly | clusterWide,
			help: "Number of leases in the cluster at which this member stops granting new ones. " +
				"Use the same value on all members. Above the limit, a reserve of 25% remains for clients that have no " +
				"more leases than what is left of that reserve. 0 selects the number of leases that fit in 1/16 of the " +
				"heap, or no limit if kvd has no memory limit. A negative value means no limit.",
		},
		{
			name: "metrics-callers", value: number[uint]{&c.HTTP.MetricsCallers}, defaultText: "0", flags: kvdOnly,
			help: "Number of users and hosts for which /metrics reports resource usage. kvd selects the busiest ones. " +
				"Their names are then visible to any client that can read /metrics.",
		},
		{
			name: "audit-log", value: text{&c.Log.Audit}, defaultText: "none", accepts: "none, writes or all",
			flags: kvdOnly | inherited,
			help: "Selects the requests to record in the audit log, with their caller, keys and result. " +
				"With 'writes', kvd logs changes and denied requests. With 'all', it also logs reads. " +
				"The values of keys are never logged.",
		},
		{
			name: "range-memory-bytes", value: size{&c.Limits.RangeBytes, false}, defaultText: "1GiB", flags: kvdOnly | inherited,
			help: "Maximum memory for range responses that have not been sent yet, across all clients. " +
				"Values returned by writes also count. A request waits up to 30 seconds for memory. A request whose " +
				"response can never fit is rejected (ResourceExhausted) before it takes effect. 0 means no limit.",
		},
		{
			name: "watch-stall-timeout", value: duration{&c.Watch.StallTimeout}, defaultText: "5m", flags: kvdOnly | inherited,
			help: "Time after which kvd cancels a watch, snapshot or streamed range whose client has stopped reading. " +
				"Clients resume a watch from where it stopped. 0 disables the timeout.",
		},
		{
			name: "quota-index-bytes", value: size{&c.Store.IndexQuotaBytes, true}, defaultText: "0", flags: kvdOnly | inherited,
			help: "Memory quota for the index of keys and their history. When it is reached, kvd raises the NOSPACE " +
				"alarm and rejects writes. 0 selects half of the heap, or two thirds of the host's memory if kvd has " +
				"no memory limit. A negative value disables the quota.",
		},
		{
			name: "auto-disarm-nospace", value: boolean{&c.Store.AutoDisarm}, defaultText: "true", flags: kvdOnly | inherited,
			help: "Disarms this member's NOSPACE alarm automatically when usage falls below 90% of the quota. " +
				"If false, an operator must disarm the alarm, as in etcd.",
		},
		{
			name: "auto-defrag-free-percent", value: number[uint]{&c.Store.DefragFreePercent}, defaultText: "50",
			accepts: "0 to 100", flags: kvdOnly | inherited,
			help: "Percentage of free space in the database file that triggers automatic defragmentation. " +
				"Members defragment one at a time, the leader last, and continue to serve requests. " +
				"0 disables automatic defragmentation.",
		},
		{
			name: "auto-defrag-free-bytes", value: size{&c.Store.DefragFreeBytes, false}, defaultText: "256MiB",
			flags: kvdOnly | inherited,
			help: "Minimum free space in the database file for automatic defragmentation. " +
				"Both this threshold and auto-defrag-free-percent must be reached.",
		},
		{
			name: "auto-defrag-interval", value: duration{&c.Store.DefragInterval}, defaultText: "1m",
			flags: clusterWide | kvdOnly,
			help: "Interval between checks for whether the database needs defragmentation. " +
				"A member waits at least 30 minutes before it defragments again. Use the same value on all members.",
		},
		{
			name: "backup", value: set{&c.Backup.Targets}, accepts: "list of file:///DIRECTORY and s3://BUCKET/PREFIX",
			flags: clusterWide | kvdOnly,
			help: "Targets for continuous backup. Use 'kvd restore' to restore from them. " +
				"The leader uploads every Raft log entry within seconds, and periodically uploads a snapshot. " +
				"A directory must be shared by all members. For S3, set the endpoint with ?endpoint=https://HOST:PORT " +
				"or AWS_ENDPOINT_URL_S3. Set the credentials with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, " +
				"or with AWS_SHARED_CREDENTIALS_FILE. For a private CA, set AWS_CA_BUNDLE. Use the same value on all members.",
		},
		{
			name: "backup-key-file", value: text{&c.Backup.KeyFile}, flags: clusterWide | kvdOnly | path,
			help: "File that contains the backup encryption key: a line of 64 hexadecimal digits, " +
				"as printed by 'openssl rand -hex 32'. Keep a copy elsewhere, because backups cannot be read without " +
				"the key. To rotate the key, add the new one above the old one. Use the same value on all members.",
		},
		{
			name: "backup-keep-all", value: number[uint]{&c.Backup.KeepAll}, defaultText: "2", accepts: "days",
			flags: kvdOnly | inherited,
			help: "Number of days for which every point in time can be restored, counted back from the newest backup. " +
				"Days without uploads do not count. 0 retains everything forever.",
		},
		{
			name: "backup-keep-daily", value: number[uint]{&c.Backup.KeepDaily}, defaultText: "30", accepts: "days",
			flags: kvdOnly | inherited,
			help:  "Number of days for which one snapshot per day is retained, counted back from the newest backup.",
		},
		{
			name: "backup-keep-log", value: size{&c.Backup.KeepLog, false}, defaultText: "1GiB", flags: kvdOnly | inherited,
			help: "Maximum size of the WAL while a backup target is unreachable. " +
				"Up to this size, kvd keeps WAL files that max-wals would remove. If the limit is exceeded, " +
				"the backup has a gap until the next snapshot. Followers always retain this much WAL, because any of " +
				"them may become the leader. No extra WAL is retained while the disk has less than 1 GiB free.",
		},
		{
			name: "backup-verify", value: boolean{&c.Backup.Verify}, defaultText: "true", flags: kvdOnly | inherited,
			help: "Verifies the newest backup every night by restoring it next to the leader's data and comparing it " +
				"with the cluster. This needs free disk space for a second copy of the database. " +
				"While verification fails, no old data is removed from the backup.",
		},
		{
			name: "version", value: boolean{&c.legacy.version}, defaultText: "false", flags: notInFile,
			help: "Prints the version and exits.",
		},
	}
}

func unsafeOptions(c *Config) []*option {
	return []*option{
		{
			name: "force-new-cluster", value: boolean{&c.Unsafe.ForceNewCluster}, defaultText: "false",
			help: "Forces a new single-member cluster from this member's data. Prefer 'kvd cluster recover'. " +
				"The member does not start if the other members have quorum, unless it is a copy at another address. " +
				"If the option stays set, it has no effect on later starts.",
		},
		{
			name: "unsafe-no-fsync", value: boolean{&c.Unsafe.NoFsync}, defaultText: "false",
			help: "Disables fsync. Acknowledged writes can be lost if the host crashes.",
		},
	}
}
