package config

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// hostOptions lists the options that a joining host does not inherit.
const hostOptions = `
initial-advertise-peer-urls initial-cluster initial-cluster-state initial-cluster-token advertise-client-urls
v2-deprecation discovery-token discovery-endpoints discovery-dial-timeout discovery-request-timeout
discovery-keepalive-time discovery-keepalive-timeout discovery-insecure-transport discovery-insecure-skip-tls-verify
discovery-cert discovery-key discovery-cacert discovery-user discovery-password discovery-fallback discovery-srv
discovery-srv-name auto-rejoin-dir spare leader-priority name data-dir wal-dir snapshot-count snapshot-catchup-entries
initial-election-tick-advance listen-peer-urls listen-client-urls listen-client-http-urls max-snapshots max-wals
memory-mlock backend-bbolt-freelist-type backend-batch-interval backend-batch-limit grpc-keepalive-interval
grpc-keepalive-timeout socket-reuse-port socket-reuse-address enable-grpc-gateway raft-read-timeout raft-write-timeout
feature-gates proxy proxy-endpoints proxy-refresh-interval proxy-failure-wait proxy-dial-timeout
proxy-share-certificate-user proxy-namespace proxy-leasing-prefix proxy-leasing-ttl proxy-serializable-ordering
proxy-cache-bytes proxy-resolver-prefix proxy-resolver-ttl cert-file key-file client-cert-auth client-cert-file
client-key-file client-crl-file client-cert-allowed-hostname trusted-ca-file auto-tls peer-cert-file peer-key-file
peer-client-cert-auth peer-client-cert-file peer-client-key-file peer-trusted-ca-file peer-cert-allowed-cn
peer-cert-allowed-hostname peer-skip-client-san-verification peer-auto-tls peer-crl-file self-signed-cert-validity
cipher-suites tls-min-version tls-max-version cors host-whitelist initial-root-password-file enable-pprof metrics
listen-metrics-urls logger log-outputs log-level log-format enable-log-rotation log-rotation-config-json
warning-unary-request-duration enable-distributed-tracing distributed-tracing-address distributed-tracing-instance-id
distributed-tracing-sampling-rate warning-apply-duration bootstrap-defrag-threshold-megabytes downgrade-check-time
config-file allow-insecure-listen local-socket system-users listen-ui-urls allow-ui-edit value-cache-bytes
flush-interval metrics-callers version force-new-cluster unsafe-no-fsync
`

func TestEveryOptionBelongsToTheClusterOrToTheHost(t *testing.T) {
	for _, o := range table(&Config{}) {
		if isHosts := slices.Contains(strings.Fields(hostOptions), o.name); isHosts == o.isInherited() {
			t.Errorf("%s: either mark it as inherited or clusterWide, or list it in hostOptions", o.name)
		}
		if o.isInherited() && o.is(secret|notInFile) {
			t.Errorf("%s cannot be sent to another host and written to its file", o.name)
		}
	}
}

func previewOf(t *testing.T, main, cluster string) *Config {
	t.Helper()
	const file = "/nonexistent/kvd.toml"
	return testkit.Value(Preview(file, nil, map[string][]byte{file: []byte(main), ClusterFile(file): []byte(cluster)}))(t)
}

func TestEveryInheritedOptionCanBeWrittenAndRead(t *testing.T) {
	for _, o := range table(previewOf(t, "", "")) {
		if s := (Setting{o.name, o.value.text()}); o.isInherited() {
			if got := previewOf(t, "", s.String()).option(o.name).value.text(); got != s.Value {
				t.Errorf("%s is read as %q", s, got)
			}
		}
	}
}

func TestOnlyTheClustersSettingsAreShared(t *testing.T) {
	got := previewOf(t, `name = "one"
autopilot = false
audit-log = "all"
quota-backend-bytes = "1GiB"
backup-key-file = "/run/credentials/kvd@a.service/key"`, "").Shared()
	want := map[string]string{"audit-log": "all", "quota-backend-bytes": "1073741824", "backup-key-file": "credential:key"}
	if !maps.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestOwnSettingsAreNotReplacedByInheritedOnes(t *testing.T) {
	got := previewOf(t, "backup = []\nauto-compaction-retention = \"1h\"", "").Inherit(map[string]string{
		"backup": "s3://bucket", "auto-compaction-mode": "revision", "auto-compaction-retention": "1000", "max-txn-ops": "500",
		"data-dir": "/other", "of-a-later-version": "true",
	})
	if want := []Setting{{"max-txn-ops", "500"}}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
	if c := previewOf(t, `audit-log = "all"`, `audit-log = "writes"`); c.Log.Audit != "all" {
		t.Errorf("the inherited value %q overrides the one that was set later", c.Log.Audit)
	}
}
