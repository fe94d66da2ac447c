package config

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"kvd/internal/backup"
	"kvd/internal/credential"
)

// Limits on option values, enforced by kvd or etcd.
const (
	electionPerHeartbeat = 5
	maxElection          = 50 * time.Second
	maxSamplingRate      = 1_000_000
	minFlush             = time.Millisecond
	maxFlush             = time.Minute
	maxInflight          = 1_000_000
	minDefragInterval    = 100 * time.Millisecond // minimum auto-defrag-interval
	minStallTimeout      = time.Second
	maxBackupDays        = 36500
)

// rejectFunc records an error that involves the given options and attributes it to the first one
// that was set. Rules that etcd also has use etcd's wording, because scripts match it.
type rejectFunc func(problem, suggestion string, options ...string)

// reject is a rejectFunc. It drops the error if one of the options already failed to parse.
func (l *loader) reject(problem, suggestion string, options ...string) {
	if slices.ContainsFunc(options, func(name string) bool { return l.bad[name] }) {
		return
	}
	name := options[0]
	for _, option := range options {
		if _, given := l.places[option]; given {
			name = option
			break
		}
	}
	l.errs = append(l.errs, l.firstLocation(name).newError(name, problem, suggestion))
}

// checkRules reports values that are out of range or that conflict.
func (l *loader) checkRules() {
	for _, check := range []func(*Config, rejectFunc){
		checkLog, checkBindable, checkUI, checkURLs, checkCluster, checkRaft, checkTLS, checkCertAuth,
		checkCompaction, checkStore, checkPeriodicChecks, checkAuth, checkLimits, checkBackup, checkTracing, checkGates, checkProxy,
	} {
		check(l.config, l.reject)
	}
}

func checkLog(c *Config, reject rejectFunc) {
	switch c.Log.Logger {
	case "zap":
	case "capnslog":
		reject("--logger=capnslog is removed in v3.5", "remove the option", "logger")
	default:
		reject(fmt.Sprintf("unknown logger option %q", c.Log.Logger), "remove the option", "logger")
	}
	if known := []string{"auto", "json", "text", "journal", "console"}; !slices.Contains(known, c.Log.Format) {
		reject(fmt.Sprintf("unknown log format: %s, supported values json, console, text, journal, auto", c.Log.Format),
			didYouMean(c.Log.Format, known), "log-format")
	}
	switch outputs := c.Log.Outputs; {
	case len(outputs) < 2:
	case slices.Contains(outputs, "default"):
		reject(`multi logoutput for "default" is not supported yet`, "write stderr instead of default", "log-outputs")
	case slices.Contains(outputs, "systemd/journal"):
		reject(fmt.Sprintf("running with systemd/journal but other '--log-outputs' values (%q) are configured", outputs),
			"use systemd/journal as the only output", "log-outputs")
	}
	if !slices.Contains([]string{"none", "writes", "all"}, c.Log.Audit) {
		reject(fmt.Sprintf("%q is unknown", c.Log.Audit), "use none, writes or all", "audit-log")
	}
	if c.Log.Rotation {
		checkRotation(c, reject)
	}
}

func checkRotation(c *Config, reject rejectFunc) {
	options := []string{"enable-log-rotation", "log-outputs", "log-rotation-config-json"}
	files := slices.DeleteFunc(slices.Clone(c.Log.Outputs), func(output string) bool {
		return slices.Contains([]string{"default", "stderr", "stdout", "systemd/journal"}, output)
	})
	rotation, err := c.Log.RotationPlan()
	switch _, wrongType := errors.AsType[*json.UnmarshalTypeError](err); {
	case len(files) != 1:
		reject("--log-outputs requires a single file path when --log-rotate-config-json is defined", "", options...)
	case wrongType:
		reject(fmt.Sprintf("invalid log rotation config: %v", err), "", options...)
	case err != nil:
		reject(fmt.Sprintf("improperly formatted log rotation config: %v", err), "", options...)
	case min(rotation.MaxSize, rotation.MaxAge, rotation.MaxBackups) < 0:
		reject("invalid log rotation config: a negative number", "want 0 or more", options...)
	}
}

func checkCluster(c *Config, reject rejectFunc) {
	d := c.Discovery
	listed := len(c.Cluster.Initial.Members) > 0
	bySRV := c.SRV.Domain != ""
	byService := len(d.Endpoints) > 0
	if listed && (bySRV || byService) || bySRV && byService {
		reject(`multiple discovery or bootstrap flags are set. Choose one of "initial-cluster", "discovery-endpoints" `+
			`or "discovery-srv"`,
			"", "initial-cluster", "discovery-endpoints", "discovery-srv")
	}
	if (d.Token != "") != byService {
		reject("both --discovery-token and --discovery-endpoints must be set", "", "discovery-token", "discovery-endpoints")
	}
	if slices.Contains(d.Endpoints, "") {
		reject("--discovery-endpoints must not contain empty endpoints", "", "discovery-endpoints")
	}
	checkPair(d.CertFile, d.KeyFile, reject, "discovery-cert", "discovery-key")
	checkNotNegative(c.Cluster.MaxLearners, reject, "max-learners")
	if c.Healing.DeadAfter < time.Second {
		reject(fmt.Sprintf("%v is too short", c.Healing.DeadAfter),
			"want at least 1s; choose a time much longer than a reboot", "dead-after")
	}
}

func checkRaft(c *Config, reject rejectFunc) {
	heartbeat := c.Raft.HeartbeatInterval
	election := c.Raft.ElectionTimeout
	if heartbeat == 0 {
		reject("--heartbeat-interval must be >0 (set to 0ms)", "", "heartbeat-interval")
	}
	if election == 0 {
		reject("--election-timeout must be >0 (set to 0ms)", "", "election-timeout")
	}
	if election > maxElection {
		reject(fmt.Sprintf("--election-timeout[%vms] is too long, and should be set less than %vms",
			election.Milliseconds(), maxElection.Milliseconds()),
			"", "election-timeout")
	}
	if election > 0 && heartbeat > election/electionPerHeartbeat {
		reject(fmt.Sprintf("--election-timeout[%vms] should be at least as 5 times as --heartbeat-interval[%vms]",
			election.Milliseconds(), heartbeat.Milliseconds()),
			"", "election-timeout", "heartbeat-interval")
	}
}

func checkCompaction(c *Config, reject rejectFunc) {
	switch c.Compaction.Mode {
	case "periodic", "revision":
	case "":
		reject("undefined auto-compaction-mode", "want periodic or revision", "auto-compaction-mode")
	default:
		reject(fmt.Sprintf("unknown auto-compaction-mode %q", c.Compaction.Mode),
			"want periodic or revision", "auto-compaction-mode")
	}
	if c.Compaction.Window < 0 || c.Compaction.Revisions < 0 { // etcd would compact in a busy loop
		reject(c.Compaction.Retention+" is out of range", "want 0 or more", "auto-compaction-retention")
	}
	checkNotNegative(c.Compaction.SleepInterval, reject, "compaction-sleep-interval")
	checkNotNegative(c.Compaction.BatchLimit, reject, "compaction-batch-limit")
}

func checkStore(c *Config, reject rejectFunc) {
	flush := c.Store.FlushInterval
	if flush < minFlush || flush > maxFlush {
		reject(fmt.Sprintf("%v is out of range", flush),
			fmt.Sprintf("want %v to %v", minFlush, durationText(maxFlush)), "flush-interval")
	}
	if old := c.legacy.batchInterval; c.Given("flush-interval") && old != 0 && old != flush {
		reject(fmt.Sprintf("%v contradicts backend-batch-interval %v, which means the same", flush, old),
			"set only one of them", "flush-interval", "backend-batch-interval")
	}
	if p := c.Store.DefragFreePercent; p > 100 {
		reject(fmt.Sprintf("%d is not a valid percentage", p), "use 0 to 100", "auto-defrag-free-percent")
	}
	if d := c.Store.DefragInterval; d < minDefragInterval {
		suggestion := fmt.Sprintf("use %v or more; auto-defrag-free-percent = 0 disables automatic defragmentation",
			minDefragInterval)
		reject(fmt.Sprintf("%v is too short", d), suggestion, "auto-defrag-interval")
	}
}

func checkPeriodicChecks(c *Config, reject rejectFunc) {
	if c.Checks.CompactHashInterval <= 0 {
		reject(fmt.Sprintf("--compact-hash-check-time must be >0 (set to %v)", c.Checks.CompactHashInterval),
			"", "compact-hash-check-time")
	}
	checkNotNegative(c.Checks.CorruptInterval, reject, "corrupt-check-time")
	checkNotNegative(c.Checks.DowngradeInterval, reject, "downgrade-check-time")
}

func checkAuth(c *Config, reject rejectFunc) {
	if _, err := credential.ParseSpec(c.Auth.Token); err != nil { // an empty value is valid
		reject(err.Error(),
			"want simple, or jwt with its options: jwt,sign-method=RS256,pub-key=…,priv-key=…,ttl=5m", "auth-token")
	}
	if _, err := credential.ParseSystemUsers(c.Auth.SystemUsers); err != nil {
		reject(strings.ReplaceAll(err.Error(), "\n", "; "), `want a list such as ["root=root", "alice=app"]`, "system-users")
	}
}

func checkLimits(c *Config, reject rejectFunc) {
	if n := c.Limits.Inflight; n < 1 || n > maxInflight {
		reject(fmt.Sprintf("%d is not between 1 and %d", n, maxInflight), "the default is 16384", "max-inflight-requests")
	}
	if d := c.Watch.StallTimeout; d != 0 && d < minStallTimeout {
		reject(fmt.Sprintf("%v is too short", d),
			fmt.Sprintf("use %v or more, or 0 to disable the timeout", minStallTimeout), "watch-stall-timeout")
	}
}

func checkBackup(c *Config, reject rejectFunc) {
	for _, target := range c.Backup.Targets {
		if err := backup.CheckTarget(target); err != nil {
			reject(err.Error(), "", "backup")
			break
		}
	}
	if n := max(c.Backup.KeepAll, c.Backup.KeepDaily); n > maxBackupDays {
		reject(fmt.Sprintf("%d days exceeds the maximum of %d", n, maxBackupDays),
			"backup-keep-all = 0 keeps everything", "backup-keep-all", "backup-keep-daily")
	}
}

func checkTracing(c *Config, reject rejectFunc) {
	const wrongRate = "distributed tracing configurition is not valid: (tracing sampling rate must be %s)" // etcd's spelling
	switch rate := c.Tracing.SamplingRate; {
	case c.Tracing.Enabled && rate < 0:
		reject(fmt.Sprintf(wrongRate, "positive"), "", "distributed-tracing-sampling-rate", "enable-distributed-tracing")
	case c.Tracing.Enabled && rate > maxSamplingRate:
		reject(fmt.Sprintf(wrongRate, fmt.Sprint("less than ", maxSamplingRate)),
			"", "distributed-tracing-sampling-rate", "enable-distributed-tracing")
	}
}

func checkGates(c *Config, reject rejectFunc) {
	if c.Gates.On(LeaseCheckpointPersist) && !c.Gates.On(LeaseCheckpoint) {
		reject("enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
			"", "feature-gates")
	}
}

// checkNotNegative rejects a negative value, which would make etcd fail later.
func checkNotNegative[T int | time.Duration](value T, reject rejectFunc, option string) {
	if value < 0 {
		reject(fmt.Sprintf("%v is out of range", value), "want 0 or more", option)
	}
}

const minTTL = time.Second

// checkProxy validates the proxy options.
func checkProxy(c *Config, reject rejectFunc) {
	p := c.Proxy
	if p.Refresh <= 0 {
		reject("the refresh interval must be positive", "use 30s, for example", "proxy-refresh-interval")
	}
	if p.LeasingPrefix != "" {
		if p.Mode == "readonly" {
			reject("a read-only proxy cannot write the keys that record ownership",
				"remove the prefix option", "proxy-leasing-prefix", "proxy")
		}
		checkTTL(p.LeasingTTL, reject, "proxy-leasing-ttl", "proxy-leasing-prefix")
	}
	if p.ResolverPrefix == "" {
		return
	}
	checkTTL(p.ResolverTTL, reject, "proxy-resolver-ttl", "proxy-resolver-prefix")
	switch options := []string{"proxy-resolver-prefix", "advertise-client-urls"}; {
	case strings.HasSuffix(p.ResolverPrefix, "/"):
		reject("the prefix must not end with a slash", "remove the trailing slash", options...)
	case p.Mode != "off" && !c.Given("advertise-client-urls"):
		reject("a proxy registers its --advertise-client-urls, which is not set",
			"set it to the URL at which clients reach this proxy", options...)
	case p.Mode == "readonly":
		reject("a read-only proxy cannot write its registration", "remove the prefix option", options...)
	}
}

func checkTTL(ttl time.Duration, reject rejectFunc, options ...string) {
	if ttl < minTTL || ttl%time.Second != 0 {
		reject(fmt.Sprintf("%s is not a valid lease TTL", ttl), "use a whole number of seconds, at least 1s", options...)
	}
}
