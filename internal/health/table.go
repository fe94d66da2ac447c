package health

import (
	"slices"

	"kvd/internal/health/remedy"
)

// Code identifies a problem. Its values are metric labels and part of a Report.
type Code string

// The codes, which Table explains.
const (
	WALHung               Code = "wal-hung"
	DatabaseHung          Code = "database-hung"
	ApplyStalled          Code = "apply-stalled"
	CommitStalled         Code = "commit-stalled"
	NotReceiving          Code = "not-receiving"
	NotApplying           Code = "not-applying"
	WALOutlier            Code = "wal-outlier"
	DiskSpaceLow          Code = "disk-space-low"
	InodesLow             Code = "inodes-low"
	PeerUnresolved        Code = "peer-unresolved"
	CheckFailed           Code = "check-failed"
	PeerDialsFail         Code = "peer-dials-fail"
	SnapshotsFail         Code = "snapshots-fail"
	WritesLeftBehind      Code = "writes-left-behind"
	VoterMissing          Code = "voter-missing"
	RestartBlocked        Code = "restart-blocked"
	Undersized            Code = "undersized"
	WALSlow               Code = "wal-slow"
	DatabaseSlow          Code = "database-slow"
	CPUStarved            Code = "cpu-starved"
	ResignedCommitStalled Code = "resigned-commit-stalled"
	ResignedHungDisk      Code = "resigned-hung-disk"
	ResignedApplyStalled  Code = "resigned-apply-stalled"
	FrequentElections     Code = "frequent-elections"
	AuditRecordsLost      Code = "audit-records-lost"
	WatchersLag           Code = "watchers-lag"
	VolumeUnused          Code = "volume-unused"
	LoopbackOnly          Code = "loopback-only"
	HashesMissing         Code = "hashes-missing"
	HealingBlocked        Code = "self-healing-blocked"
	HealingWaits          Code = "self-healing-waits"
)

// Table returns all problems, causes before their consequences, with texts and remedies for the given arguments.
//
// A problem that all members tend to have at once, such as a nearly full disk, must not fail readiness, because
// clients would then avoid the whole cluster.
func Table(a Args) Rows { return slices.Concat(unready(a), needingAttention(a), warnings(a)) }

// unready returns the problems that stop or slow a member's writes.
func unready(a Args) Rows {
	hung := remedy.New(InspectDisk(), remedy.Then, "Also check whether the file system is frozen or the volume is detached",
		remedy.Then, "The member recovers when the write completes")
	applying := remedy.New("if the member is applying a very large deletion or transaction, wait for it to finish",
		remedy.Then, "Otherwise, ", InspectDisk(), "; ", remedy.Logs(), " has details")
	diskHung := Alert{
		Name: "KvdDiskHung", For: "15s", Severity: "critical",
		Summary: "A disk write hangs on {{ $labels.instance }} ({{ $labels.kind }}): do not count on this member for quorum.",
	}
	logStalled := Alert{
		Name: "KvdLogStalled", For: "15s", Severity: "critical",
		Summary: "The Raft log of {{ $labels.instance }} is stalled ({{ $labels.kind }}), so the member cannot serve writes.",
		Expr:    `SYMPTOM == 1 unless on (job, instance) kvd_symptom{job=~"kvd.*", kind=~"wal-hung|database-hung"} == 1`,
	}
	return Rows{{
		Code: WALHung, Severity: Critical, Effect: BlocksWrites, Readiness: DiskHung, Check: "disks", Remedy: hung, Alert: diskHung,
		Text:    "a write to the WAL has been hanging for " + a["duration"],
		Meaning: "A write to the WAL has taken two election timeouts.",
	}, {
		Code: DatabaseHung, Severity: Critical, Effect: BlocksWrites, Readiness: DiskHung, Check: "disks", Remedy: hung, Alert: diskHung,
		Text:    "a write to the database has been hanging for " + a["duration"],
		Meaning: "A write to the database has taken ten election timeouts.",
	}, {
		Code: ApplyStalled, Severity: Critical, Effect: BlocksWrites, Readiness: RaftProgress, Check: "replication",
		Text:    "no committed entry has been applied for " + a["duration"],
		Meaning: "Entries are waiting, but none is being applied.", Remedy: applying, Alert: logStalled,
	}, {
		Code: CommitStalled, Severity: Critical, Effect: BlocksWrites, Readiness: RaftProgress, Check: "replication",
		Text:    "it is the leader and has committed none of the waiting entries for " + a["duration"],
		Meaning: "Entries are waiting, but none is being committed.", Remedy: InspectPath(), Alert: logStalled,
	}, {
		Code: NotReceiving, Severity: Critical, Effect: BlocksWrites, Readiness: RaftProgress, Check: "replication",
		Text:    "it does not receive log entries: it is behind the leader, and replication has made no progress for " + a["duration"],
		Meaning: "A follower is behind, and receives heartbeats but no entries.",
		Remedy: remedy.New("check ", remedy.Logs(), " on its host: the member may be receiving a snapshot, or lack the disk space for one",
			remedy.Then, "Otherwise, ", InspectPath()),
	}, {
		Code: NotApplying, Origin: FromSurvey, Severity: Critical, Effect: BlocksWrites, Check: "replication", Remedy: applying,
		Text:    "it has committed entries but has not applied any for " + a["duration"],
		Meaning: "The member has stopped applying entries. Only kvctl reports this, also for etcd.",
	}, {
		Code: WALOutlier, Severity: Critical, Effect: Degrades, Readiness: DiskSlow, Check: "disks",
		Text:    "slow disk: WAL writes take " + a["latency"] + ", at least ten times as long as on the other voters",
		Meaning: "WAL writes are [much slower](../guides/performance-tuning.md#disk-latency-and-slow-writes) than on the other voters.",
		Remedy:  remedy.New(InspectDisk(), remedy.Then, "The member still counts toward quorum, but its own clients wait for this disk"),
		Alert: Alert{
			Name: "KvdDiskOutlier", For: "1m", Severity: "warning",
			Summary: "WAL writes on {{ $labels.instance }} take at least ten times as long as on the other voters.",
		},
	}}
}

// needingAttention returns the problems with which a member works, but may not survive the next fault or restart.
func needingAttention(a Args) Rows {
	full := func(command string) remedy.Remedy {
		return remedy.New("enlarge the volume or delete other files from it (", remedy.Command(command), ")",
			remedy.Then, "The member exits when a write fails", remedy.Then, "Do not delete files from its data or WAL directory")
	}
	nearlyFull := Alert{
		Name: "KvdDiskNearlyFull", For: "1m", Severity: "critical",
		Summary: "The disk of {{ $labels.instance }} is nearly full ({{ $labels.kind }}), and the member exits when a write fails.",
	}
	restartUnsafe := Alert{
		Name: "KvdRestartUnsafe", For: "5m", Severity: "warning", Expr: "max by (job, kind) (SYMPTOM) == 1",
		Summary: "No voter of {{ $labels.job }} should be stopped ({{ $labels.kind }}).",
	}
	return Rows{{
		Code: DiskSpaceLow, Severity: Critical, Effect: Degrades, Check: "disks", Remedy: full("df -h"), Alert: nearlyFull,
		Text:    "low disk space: the file system of " + a["dir"] + " has " + a["free"] + " free",
		Meaning: "The file system of the database or the WAL has less than 256 MiB free.",
	}, {
		Code: InodesLow, Severity: Critical, Effect: Degrades, Check: "disks", Remedy: full("df -i"), Alert: nearlyFull,
		Text:    "low on inodes: the file system of " + a["dir"] + " has " + a["free"] + " free",
		Meaning: "The file system of the database or the WAL has few free inodes.",
	}, {
		Code: PeerUnresolved, Severity: Warning, Check: "dns",
		Text:    "DNS lookups fail for " + a["hosts"] + ", so new peer connections fail",
		Meaning: "The host name of another member [does not resolve](../guides/troubleshooting.md#dns-lookups-fail-for-a-peer).",
		Remedy: remedy.New("on each affected host, check the name server and the records (", LookUp(), "), or add the names to /etc/hosts",
			remedy.Then, "Open connections keep working, so do not restart a running member until the names resolve"),
	}, {
		Code: CheckFailed, Severity: Critical, Effect: Degrades, Check: "restarts",
		Text: "the next start may fail, because " + a["cause"],
		Meaning: "The configuration was broken after the start, or an [upgrade](../guides/upgrades.md#rolling-upgrade) has failed " +
			"its check. It clears within about 30 seconds of the repair.",
		Remedy: remedy.New("before you restart the member or its host, fix the errors that ", remedy.Logs(), " and ",
			remedy.ConfigCheck(), " report there"),
		Alert: Alert{
			Name: "KvdConfigCheckFails", For: "5m", Severity: "warning",
			Summary: "{{ $labels.instance }} fails its configuration check, and may not start again. Detail: {{ $labels.detail }}",
			Expr: `kvd_config_check_failed{job=~"kvd.*"} == 1 ` +
				`or on (job, instance) kvd_restart_pending{job=~"kvd.*", reason="check"} == 1`,
		},
	}, {
		Code: PeerDialsFail, Severity: Critical, Effect: Degrades, Check: "network",
		Text:    "new connections to " + a["peer"] + " fail, although the open ones work: " + a["error"],
		Meaning: "New connections to a connected member keep failing.",
		Remedy: remedy.New("restart no member until new connections work", remedy.Then,
			"Check the firewall and any proxy between the hosts", remedy.Then, InspectHandshake()),
		Alert: Alert{
			Name: "KvdPeerDialsFail", For: "1m", Severity: "critical",
			Summary: "{{ $labels.instance }} cannot open new connections to another member, so a restarted member may not return.",
		},
	}, {
		Code: SnapshotsFail, Severity: Warning, Check: "replication", // The receiver has its own problem.
		Text:    "snapshot transfers to " + a["peer"] + " keep failing: " + a["error"],
		Meaning: "Three consecutive snapshot transfers have failed.",
		Remedy: remedy.New("on the receiver's host, check ", remedy.Logs(), " and the free disk space",
			remedy.Then, "A proxy between the members must allow large and long requests"),
		Alert: Alert{
			Name: "KvdSnapshotTransfersFail", For: "5m", Severity: "warning",
			Summary: "{{ $labels.instance }} keeps failing to send a snapshot, so another member cannot catch up.",
		},
	}, {
		Code: WritesLeftBehind, Severity: Critical, Effect: Degrades, Check: "members", Text: a["members"],
		Meaning: "A member from before a recovery " +
			"[has writes that the cluster lacks](../guides/disaster-recovery.md#writes-that-were-left-behind).",
		Remedy: remedy.New(`to keep them, see "Writes that were left behind" in the disaster recovery guide; to give them up, `,
			"rejoin that host, or run ", remedy.Command("kvctl member remove ID"), " with that member's ID on the host that reports it"),
		Alert: Alert{
			Name: "KvdWritesLeftBehind", For: "1m", Severity: "critical",
			Summary: "{{ $labels.instance }} has found a member from before a recovery with writes that the cluster lacks.",
		},
	}, {
		Code: VoterMissing, Severity: Critical, Effect: Degrades, Check: "quorum", Text: "restarts wait for " + a["awaited"],
		Meaning: "A removed voter's replacement does not vote yet.", Alert: restartUnsafe,
		Remedy: remedy.New("stop or replace no other member until the new one votes; on its host, ",
			remedy.Progress(), " shows its progress"),
	}, {
		// This is only a warning, because the operator may have shrunk the cluster on purpose.
		Code: RestartBlocked, Severity: Warning, Effect: Degrades, Check: "restarts", Text: "restarts wait for " + a["awaited"],
		Meaning: "A [coordinated restart](cluster-behavior.md#coordinated-restarts) of this member would wait: for a " +
			"[split brain](../guides/disaster-recovery.md#split-brain) to be resolved, for a new learner to start while only two " +
			"voters remain, or for a disk on which WAL writes take a second or more.",
		Remedy: remedy.New("resolve this before you stop or upgrade a voter"), Alert: restartUnsafe,
	}}
}

// warnings returns the problems that leave the cluster healthy.
func warnings(a Args) Rows {
	const (
		resigned = "it recently gave up leadership because "
		gaveUp   = "The member [gave up leadership](cluster-behavior.md#failover) within the last five minutes, because "
		clears   = "This finding clears five minutes after the event"
		bitnami  = "The container's settings [rely on Bitnami's defaults](compatibility.md#differences-in-the-container-image)."
	)
	slow := remedy.New(InspectDisk(), remedy.Then, "Use faster disks, or put wal-dir on a dedicated disk")
	diskSlow := Alert{
		Name: "KvdDiskSlow", For: "10m", Severity: "warning",
		Summary: "The median disk write on {{ $labels.instance }} takes over 100 ms ({{ $labels.kind }}).",
	}
	return Rows{{
		Code: Undersized, Severity: Warning, Check: "members",
		Text:    "this learner has too little memory or too small a quota for the cluster's data, and stays a learner",
		Meaning: "A learner cannot be promoted, because its database or its index has reached its quota.",
		Remedy: remedy.New("give it the memory limit, quota-backend-bytes and quota-index-bytes of the other members and restart it, ",
			"or remove it with ", remedy.Kvctl("member remove ID")),
	}, {
		Code: WALSlow, Severity: Warning, Check: "disks", Text: "slow disk: WAL writes take " + a["latency"],
		Meaning: "The median WAL write takes more than 100 ms.", Remedy: slow, Alert: diskSlow,
	}, {
		Code: DatabaseSlow, Severity: Warning, Check: "disks", Text: "slow disk: database writes take " + a["latency"],
		Meaning: "The median database write takes more than 100 ms.", Remedy: slow, Alert: diskSlow,
	}, {
		Code: CPUStarved, Severity: Warning, Check: "cpu", IsShared: true,
		Text: "starved of CPU: the process is paused much of the time", Meaning: "The process is often paused.",
		Remedy: remedy.New("on each affected host, check the load and the steal time (", remedy.Command("top"),
			"), and the service's CPU quota (", remedy.CPUQuota(), ")"),
		Alert: Alert{
			Name: "KvdCPUStarved", For: "1m", Severity: "warning",
			Summary: "{{ $labels.instance }} is starved of CPU, so its requests are slow.",
		},
	}, {
		Code: ResignedCommitStalled, Severity: Warning, Check: "replication",
		Text: resigned + "it could not commit, which points to the network", Meaning: gaveUp + "it could not commit.",
		Remedy: remedy.New(InspectPath(), remedy.Then, clears),
		Alert: Alert{
			Name: "KvdLeaderCouldNotCommit", Severity: "warning",
			Summary: "{{ $labels.instance }} gave up leadership because it could not commit.",
		},
	}, {
		Code: ResignedHungDisk, Severity: Warning, Check: "disks", Text: resigned + "its disk hung", Meaning: gaveUp + "its disk hung.",
		Remedy: remedy.New(InspectDisk(), remedy.Then, clears),
	}, {
		Code: ResignedApplyStalled, Severity: Warning, Check: "replication",
		Text: resigned + "applying entries had stalled", Meaning: gaveUp + "it applied no entries.",
		Remedy: remedy.New("run ", remedy.Logs(), " on the member's host to see which operation was slow", remedy.Then, clears),
	}, {
		Code: FrequentElections, Severity: Warning, Check: "leader", IsShared: true,
		Text:    "it has seen at least " + a["changes"] + " leader changes within " + a["minutes"] + " minutes",
		Meaning: "The member has seen six leader changes within five minutes.",
		Remedy: remedy.New("unless you are restarting members or moving the leader, ",
			`see "Frequent leader elections" in docs/guides/performance-tuning.md`),
	}, {
		Code: AuditRecordsLost, Severity: Warning, Check: "audit",
		Text:    "the audit log is incomplete: " + a["lines"] + " dropped since the start, the last at " + a["last"],
		Meaning: "`audit-log` is set, and the log has [dropped lines](limits.md#logs) within the last 24 hours. A restart clears it.",
		Remedy:  remedy.New("the log output stalled or failed; check journald, the log collector, or the disk of the log file"),
		Alert: Alert{
			Name: "KvdAuditRecordsLost", For: "1m", Severity: "warning",
			Summary: "The audit log of {{ $labels.instance }} has lost records within the last day.",
		},
	}, {
		Code: WatchersLag, Severity: Warning, Check: "watches",
		Text:    "watch events are late: " + a["watchers"] + " unsynced for over " + a["duration"],
		Meaning: "A watcher has been unsynced for over 10 seconds, so its client receives events late.",
		Remedy: remedy.New("check the CPU load on the member's host (", remedy.Command("top"), ")", remedy.Then,
			"If it is low, look for a client that reads its events too slowly: ", remedy.Kvctl("top --users --cluster"),
			" shows which users have watches"),
		Alert: Alert{
			Name: "KvdWatchersLag", For: "1m", Severity: "warning",
			Summary: "Watchers on {{ $labels.instance }} stay unsynced, so their clients receive events late.",
		},
	}, {
		Code: VolumeUnused, Severity: Warning, Check: "settings", Meaning: bitnami,
		Text: "the data is not in the volume for Bitnami's image, and is lost when the container is recreated",
		Remedy: remedy.New("save a snapshot of any data that you need, and set ETCD_DATA_DIR=", a["dir"],
			" (KVD_DATA_DIR if the command is kvd)"),
	}, {
		Code: LoopbackOnly, Severity: Warning, Check: "settings", Meaning: bitnami,
		Text: "unlike Bitnami's image, kvd listens only on loopback by default, so remote clients cannot connect",
		Remedy: remedy.New("set ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 and ETCD_ADVERTISE_CLIENT_URLS ",
			"(with KVD_ if the command is kvd)"),
	}, {
		Code: HashesMissing, Severity: Warning, Check: "data",
		Text: "the members' data is not being compared after compactions, because each one begins before the previous one has finished",
		Meaning: "Three consecutive compactions have left no hash to compare, because they overlapped. The member counts one " +
			"compaction per `compact-hash-check-time`. A single-member cluster does not report it.",
		Remedy: remedy.New("compact less often (auto-compaction-retention, or kube-apiserver's --etcd-compaction-interval), ",
			"remove any compaction-sleep-interval or compaction-batch-limit that slows compaction down, ",
			"or give the member enough memory to cache its database"),
	}, {
		Code: HealingWaits, Origin: FromNotice, Severity: Warning, Check: "self-healing",
		Remedy: remedy.New("the member continues automatically once the condition is met"),
	}, {
		Code: HealingBlocked, Origin: FromNotice, Severity: Critical, Check: "self-healing",
		Remedy: remedy.New("follow the advice in the member's report, whose commands are for a member's host; ",
			remedy.Logs(), " on its host has details"),
		Alert: Alert{
			Name: "KvdSelfHealingBlocked", For: "5m", Severity: "warning", Expr: `kvd_self_healing{job=~"kvd.*", state="blocked"} == 1`,
			Summary: "Self-healing ({{ $labels.mechanism }}) is blocked on {{ $labels.instance }} and needs an operator.",
		},
	}}
}

// InspectDisk is the first remedy for a slow or hung disk.
func InspectDisk() remedy.Remedy {
	return remedy.New("on the member's host, check the disk (", remedy.Command("iostat -x 1"), ", ", remedy.Command("journalctl -k"),
		") and which other processes use it")
}

// InspectPath is the remedy for log entries that do not reach a connected member.
func InspectPath() remedy.Remedy {
	return remedy.New("check the network between its host and the other members for a wrong MTU (", ProbeMTU(), ") ",
		"and for packet loss in one direction: heartbeats are small, and may pass where log entries do not")
}

// InspectHandshake is a further step for a failed connection to an open port. A TLS handshake has large packets,
// so a wrong MTU blocks it.
func InspectHandshake() remedy.Remedy {
	return remedy.New("If connections are allowed, check ", remedy.Logs(), " for rejected certificates, and check for a wrong MTU (",
		ProbeMTU(), ")")
}

// ProbeMTU says how to find a wrong MTU.
func ProbeMTU() remedy.Remedy {
	return remedy.New(remedy.Command("ping -M do -s 1472 HOST"), " tests 1500 bytes")
}

// LookUp resolves a host name as a member does.
func LookUp() remedy.Part { return remedy.Command("getent hosts NAME") }
