package compat

import (
	"fmt"
	"strings"
	"testing"
)

func TestEachImpairmentFiresOneAlert(t *testing.T) {
	t.Parallel()
	type series map[string]string
	symptoms := func(kinds ...string) series {
		all := series{}
		for _, kind := range kinds {
			all[fmt.Sprintf(`kvd_symptom{job="kvd",instance="a",kind=%q}`, kind)] = "1+0x20"
		}
		return all
	}
	committed := func(a, b string) series {
		const name = "etcd_server_proposals_committed_total"
		return series{name + `{job="kvd",instance="a"}`: a, name + `{job="kvd",instance="b"}`: b, name + `{job="kvd-other",instance="c"}`: "9000+9x20"}
	}
	usage := func(name, values, limitName, limit string) series {
		return series{name + `{job="kvd",instance="a"}`: values, limitName + `{job="kvd",instance="a"}`: limit + "+0x20"}
	}
	var cases strings.Builder
	for name, c := range map[string]struct {
		series series
		alert  string
	}{
		"no symptom":                 {series{`kvd_symptom{job="kvd",instance="a",kind="wal-hung"}`: "0+0x20"}, ""},
		"a hung WAL":                 {symptoms("wal-hung", "apply-stalled"), "KvdDiskHung"},
		"a hung database":            {symptoms("database-hung"), "KvdDiskHung"},
		"a stalled apply":            {symptoms("apply-stalled"), "KvdLogStalled"},
		"a stalled commit":           {symptoms("commit-stalled"), "KvdLogStalled"},
		"a starved CPU":              {symptoms("cpu-starved"), "KvdCPUStarved"},
		"a resignation":              {symptoms("resigned-commit-stalled"), "KvdLeaderCouldNotCommit"},
		"one slow disk":              {symptoms("wal-outlier", "resigned-slow-disk"), "KvdDiskOutlier"},
		"little disk space":          {symptoms("disk-space-low"), "KvdDiskNearlyFull"},
		"few inodes":                 {symptoms("inodes-low"), "KvdDiskNearlyFull"},
		"all disks slow":             {symptoms("wal-slow"), "KvdDiskSlow"},
		"self-healing waits":         {series{`kvd_self_healing{job="kvd",instance="a",mechanism="autopilot",state="waiting"}`: "1+0x20"}, ""},
		"self-healing is blocked":    {series{`kvd_self_healing{job="kvd",instance="a",mechanism="autopilot",state="blocked"}`: "1+0x20"}, "KvdSelfHealingBlocked"},
		"a passing check":            {series{`kvd_config_check_failed{job="kvd",instance="a"}`: "0+0x20"}, ""},
		"a failed check":             {series{`kvd_config_check_failed{job="kvd",instance="a",detail="x"}`: "1+0x20"}, "KvdConfigCheckFails"},
		"a restart awaits its check": {series{`kvd_restart_pending{job="kvd",instance="a",reason="check"}`: "1+0x20"}, "KvdConfigCheckFails"},
		"a missing voter":            {symptoms("voter-missing"), "KvdRestartUnsafe"},
		"a blocked restart":          {symptoms("restart-blocked"), "KvdRestartUnsafe"},
		"writes left behind":         {symptoms("writes-left-behind"), "KvdWritesLeftBehind"},
		"failing dials":              {symptoms("peer-dials-fail"), "KvdPeerDialsFail"},
		"failing transfers":          {symptoms("snapshots-fail"), "KvdSnapshotTransfersFail"},
		"lost audit records":         {symptoms("audit-records-lost"), "KvdAuditRecordsLost"},
		"lagging watchers":           {symptoms("watchers-lag"), "KvdWatchersLag"},
		"many brief catch-ups":       {series{`etcd_debugging_mvcc_slow_watcher_total{job="kvd",instance="a"}`: "3+0x20"}, ""},
		"a nearly full index":        {usage("kvd_index_bytes", "90+0x20", "kvd_index_quota_bytes", "100"), "KvdIndexQuotaLow"},
		"an index without a quota":   {usage("kvd_index_bytes", "90+0x20", "kvd_index_quota_bytes", "0"), ""},
		"a small flush budget":       {usage("kvd_flush_pending_bytes", "90+0x20", "kvd_flush_pending_limit_bytes", "100"), "KvdFlushBehind"},
		"a large flush budget":       {usage("kvd_flush_pending_bytes", "6e7+0x20", "kvd_flush_pending_limit_bytes", "1e8"), ""},
		"failing backup snapshots":   {series{`kvd_backup_snapshot_consecutive_failures{job="kvd",target="t"}`: "3+0x20"}, "KvdBackupSnapshotsFail"},
		"an old rotation":            {series{`kvd_authority_rotation_start_timestamp_seconds{job="kvd"}`: "-90000+0x20"}, "KvdRotationUnfinished"},
		"a rejected client":          {series{`kvd_tls_client_failing_seconds{job="kvd",address="x",reason="y"}`: "0+60x20"}, "KvdClientsRejected"},
		"an idle cluster":            {committed("100+0x20", "100+0x20"), ""},
		"a follower that lags":       {committed("500+100x20", "100+100x20"), ""},
		"a follower without entries": {committed("100+1x20", "100+0x20"), "KvdMemberNotReplicating"},
	} {
		fmt.Fprintf(&cases, "  - name: %s\n    interval: 1m\n    input_series:\n", name)
		for series, values := range c.series {
			fmt.Fprintf(&cases, "      - {series: '%s', values: '%s'}\n", series, values)
		}
		expected := "[]"
		if c.alert != "" {
			expected = fmt.Sprintf("[{labels: '{alertname=%q}', value: 1}]", c.alert)
		}
		fmt.Fprintf(&cases, "    promql_expr_test: [{expr: 'count by (alertname) (ALERTS{alertstate=\"firing\"})', eval_time: 15m, exp_samples: %s}]\n", expected)
	}
	testRules(t, cases.String())
}
