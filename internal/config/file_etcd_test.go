package config

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// testdata/etcd.conf.yml has the options of the sample that etcd publishes
// (etcd.conf.yml.sample, Apache License 2.0), old ones included.
func TestEtcdSampleFileLoads(t *testing.T) {
	sample := testkit.Value(os.ReadFile("testdata/etcd.conf.yml"))(t)
	const name = "/etc/etcd/etcd.conf.yml"
	c := testkit.Value(load([]string{"--config-file", name}, nil, files{name: string(sample)}.read, noHost, false))(t)
	for option, want := range map[string]string{
		"name": "default", "data-dir": "default.etcd", "strict-reconfig-check": "false", "enable-pprof": "true", "log-level": "debug",
		"log-outputs": "stderr", "auto-compaction-retention": "1", "proxy": "off", "cors": "", "initial-cluster": "default=http://localhost:2380",
		"cipher-suites":   "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
		"tls-max-version": "TLS1.3", "advertise-client-urls": "http://localhost:2379", "discovery-fallback": "proxy",
	} {
		if got := valueOf(t, c, option); got != want {
			t.Errorf("%s is %q, want %q", option, got, want)
		}
	}
	if at := c.Origin("enable-pprof").Place; !strings.HasPrefix(at, name+":") || !strings.HasSuffix(at, " (enable-pprof)") {
		t.Errorf("enable-pprof is from %s", at)
	}
}

// etcd ignores flags and environment variables if it has a configuration file. Options that only
// kvd has still apply, because they were never meant for etcd.
func TestEtcdFileOverridesAllButKvdOnlyOptions(t *testing.T) {
	c := mustLoad(t, sources{
		args: []string{"--name=flag", "--raft-read-timeout=9s", "--value-cache-bytes=1"},
		env:  []string{"KVD_DATA_DIR=/variable", "KVD_FLUSH_INTERVAL=2s"},
		file: "name: file\nlisten-client-urls: http://10.0.0.1:2379\nnama: x\n",
	})
	for option, want := range map[string]string{
		"name": "file", "data-dir": "file.etcd", "raft-read-timeout": "9s", "value-cache-bytes": "1", "flush-interval": "2s",
		"advertise-client-urls": "http://localhost:2379",
	} {
		if got := valueOf(t, c, option); got != want {
			t.Errorf("%s is %q, want %q", option, got, want)
		}
	}
	said := strings.Join(c.Warnings, "\n")
	for _, word := range []string{
		"flag --name has no effect: as in etcd, only " + DefaultFile + " is used", "environment KVD_DATA_DIR has no effect",
		"does not set advertise-client-urls: http://localhost:2379 is etcd's default", "(nama): neither etcd 3.7 nor kvd has such an option",
	} {
		if !strings.Contains(said, word) {
			t.Errorf("%s is missing from\n%s", word, said)
		}
	}
}

// The old discovery service affected only the bootstrap of a cluster.
func TestV2DiscoveryIsIgnoredIfMemberHasData(t *testing.T) {
	dir := t.TempDir()
	testkit.Must(t, os.Mkdir(filepath.Join(dir, "member"), 0o700))
	c := mustLoad(t, sources{file: "discovery: https://discovery.example/x\ndata-dir: " + dir + "\n"})
	if said := strings.Join(c.Warnings, "\n"); !strings.Contains(said, "(discovery): ignored because the member already has data") {
		t.Error(said)
	}
}
