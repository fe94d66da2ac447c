package daemon

import (
	"fmt"
	"math"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/limit/memlimit"
	"kvd/internal/testkit"
)

func TestDataBeyondTheNewLimitsIsReported(t *testing.T) {
	const mib = 1 << 20
	for name, c := range map[string]struct {
		gauges map[string]int64
		want   string
	}{
		"fits":                      {map[string]int64{"kvd_index_bytes": 10 * mib, "kvd_leases": 10}, ""},
		"index":                     {map[string]int64{"kvd_index_bytes": 90 * mib, "kvd_index_quota_bytes": 100 * mib}, "quota-index-bytes"},
		"version without a gauge":   {map[string]int64{"etcd_debugging_mvcc_keys_total": 6_000_000}, "quota-index-bytes"},
		"keys that fit when packed": {map[string]int64{"etcd_debugging_mvcc_keys_total": 600_000}, ""},
		"full before, too":          {map[string]int64{"kvd_index_bytes": 90 * mib, "kvd_index_quota_bytes": 80 * mib}, ""},
		"database":                  {map[string]int64{"etcd_mvcc_db_total_size_in_use_in_bytes": 3 << 30, "etcd_server_quota_backend_bytes": -1}, "quota-backend-bytes"},
		"leases":                    {map[string]int64{"kvd_leases": 10_000_000}, "max-leases"},
		"watchers":                  {map[string]int64{"etcd_debugging_mvcc_watcher_total": 10_000_000}, "max-watchers"},
	} {
		e := &validation{config: configured(t, flags(t.TempDir())...)}
		e.checkLimits(&settings{config: e.config, limit: memlimit.Limit{Heap: 96 * mib}}, c.gauges)
		if len(e.faults) != min(len(c.want), 1) || c.want != "" && e.faults[0].Key != c.want {
			t.Errorf("%s: %v", name, e.faults)
		}
	}
}

func TestAnAddressSpaceLimitBelowTheMappingIsReported(t *testing.T) {
	const gib = 1 << 30
	for _, c := range []struct {
		limit uint64
		quota int64
		want  string
	}{
		{math.MaxUint64, 8 * gib, ""},
		{12 * gib, 2 * gib, ""},
		{12 * gib, -1, ""},
		{34 * gib, 8 * gib, ""},
		{33 * gib, 8 * gib, "maps 32 GiB"},
		{16 * gib, 8 * gib, "raise it to 66 GiB"},
		{8 * gib, 2 * gib, "maps 10 GiB"},
	} {
		err := checkAddressSpace(c.limit, c.quota)
		if (err != nil) != (c.want != "") || !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("limit %d, quota %d: got the error %v, want %q", c.limit, c.quota, err, c.want)
		}
	}
}

func TestValidationQueriesTheRunningMember(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	args := flags(filepath.Join(dir, "data"), "--local-socket="+filepath.Join(dir, "s"))
	d := start(t, args...)
	client := d.dial(t)
	for range 2 {
		testkit.Value(client.Grant(t.Context(), 600))(t)
	}
	next := append(args, "--max-leases=1", "--listen-peer-urls=http://192.0.2.1:2380")
	if faults := validateRunning(t.Context(), configured(t, next...)); len(faults) != 1 || faults[0].Key != "max-leases" {
		t.Errorf("without authentication: %v", faults)
	}
	testkit.Value(client.UserAddWithOptions(t.Context(), "root", "", &clientv3.UserAddOptions{NoPassword: true}))(t)
	testkit.Value(client.UserGrantRole(t.Context(), "root", "root"))(t)
	testkit.Value(client.AuthEnable(t.Context()))(t)
	testkit.Contains(t, validateRunning(t.Context(), configured(t, next...)).Error(), "authentication is enabled", "192.0.2.1:2380")

	for flag, want := range map[string]string{
		"--data-dir=" + filepath.Join(dir, "empty"):            "a restart would abandon it",
		"--wal-dir=" + filepath.Join(dir, "empty"):             "has no WAL",
		"--log-outputs=" + filepath.Join(dir, "none/log"):      "cannot write",
		"--listen-metrics-urls=unix://" + dir + "/none/socket": "cannot write",
		"--force-new-cluster":                                  "would remove all other members",
		"--log-outputs=" + filepath.Join(dir, "log"):           "",
	} {
		faults := ValidateAsService(t.Context(), configured(t, append(slices.Clone(args), flag)...))
		if (len(faults) == 0) != (want == "") || !strings.Contains(faults.Error(), want) {
			t.Errorf("%s: %v", flag, faults)
		}
	}
	rotated := append(slices.Clone(args), "--enable-log-rotation", "--log-outputs="+filepath.Join(dir, "none/log"))
	testkit.Contains(t, ValidateAsService(t.Context(), configured(t, rotated...)).Error(), "cannot write")

	testkit.Must(t, d.stop(t))
	c := configured(t, next...)
	if faults := validateRunning(t.Context(), c); faults != nil || len(c.Warnings) == 0 {
		t.Fatalf("of a stopped member: %v, %q", faults, c.Warnings)
	}
	testkit.Contains(t, c.Warnings[len(c.Warnings)-1], "the data was not checked")
}
