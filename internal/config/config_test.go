package config

import (
	"bufio"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/bootstrap"
	"kvd/internal/testkit"
)

// files is a fake file system.
type files map[string]string

func (f files) read(name string) ([]byte, error) {
	data, ok := f[name]
	if !ok {
		return nil, &fs.PathError{Op: "open", Path: name, Err: fs.ErrNotExist}
	}
	return []byte(data), nil
}

func noHost() (string, error) { return "", errors.New("no route in a test") }

// sources holds the inputs from which a test loads a configuration.
type sources struct {
	args []string
	env  []string
	file string // the contents of DefaultFile
}

func (s sources) load() (*Config, error) {
	f := files{}
	if s.file != "" {
		f[DefaultFile] = s.file
	}
	return load(s.args, s.env, f.read, noHost, false)
}

func mustLoad(t *testing.T, s sources) *Config {
	t.Helper()
	c, err := s.load()
	if err != nil {
		t.Fatalf("%+v: %v", s, err)
	}
	return c
}

func errorsOf(t *testing.T, s sources) Errors {
	t.Helper()
	_, err := s.load()
	var errs Errors
	if !errors.As(err, &errs) {
		t.Fatalf("%+v: want errors, got %v", s, err)
	}
	return errs
}

func valueOf(t *testing.T, c *Config, name string) string {
	t.Helper()
	o := c.option(name)
	if o == nil {
		t.Fatalf("no option %s", name)
	}
	return o.value.text()
}

func TestOptionTableIsConsistent(t *testing.T) {
	seen := map[string]bool{}
	places := map[any]string{}
	for _, o := range table(new(Config)) {
		if seen[o.name] || slices.Contains(legacyFlags(), o.name) {
			t.Errorf("%s twice", o.name)
		}
		seen[o.name] = true
		if o.help == "" || !strings.HasSuffix(o.help, ".") {
			t.Errorf("%s: help %q is no sentence", o.name, o.help)
		}
		place := reflect.ValueOf(o.value).Field(0).Pointer()
		if other, taken := places[place]; taken {
			t.Errorf("%s and %s share their place", o.name, other)
		}
		places[place] = o.name
		if o.defaultText != "" {
			v := o.value
			if err := v.set(o.defaultText); err != nil {
				t.Errorf("%s: default %q: %v", o.name, o.defaultText, err)
				continue
			}
			again := optionNamed(o.name).value
			if err := again.set(v.text()); err != nil || again.text() != v.text() {
				t.Errorf("%s: %q reads back as %q, %v", o.name, v.text(), again.text(), err)
			}
		}
	}
}

// etcdHelp reads the options and the defaults that etcd's help shows.
func etcdHelp(t *testing.T) map[string]string {
	t.Helper()
	file := testkit.Value(os.Open("testdata/etcd-help.txt"))(t)
	defer file.Close()
	shown := map[string]string{}
	inOptions := false
	for lines := bufio.NewScanner(file); lines.Scan(); {
		inOptions = inOptions || lines.Text() == "Member:"
		rest, ok := strings.CutPrefix(lines.Text(), "  --")
		if !ok || !inOptions {
			continue
		}
		name, standard, _ := strings.Cut(rest, " ")
		shown[name] = strings.Trim(standard, "'")
	}
	return shown
}

func TestEveryEtcdOptionHasEtcdDefault(t *testing.T) {
	shown := etcdHelp(t)
	if len(shown) < 110 {
		t.Fatalf("only %d options in the help", len(shown))
	}
	// For these options, the help does not show the default in its input form, or kvd intentionally
	// uses another default.
	corrected := map[string]string{
		"data-dir": "default.etcd", "max-concurrent-streams": "4294967295", "backend-batch-interval": "0",
		"log-format": "auto", "memory-mlock": "false", "enable-grpc-gateway": "true",
		"bootstrap-defrag-threshold-megabytes": "0", "compaction-sleep-interval": "10ms",
		"downgrade-check-time": "5s", "snapshot-catchup-entries": "5000",
		"quota-backend-bytes": "2147483648", "backend-batch-limit": "10000", // the effective values of 0
		"corrupt-check-time": "10m",   // enabled in kvd
		"cors":               "",      // no web page may use a member
		"discovery-fallback": "proxy", // kvd has a proxy mode again.
	}
	gone := []string{"discovery", "discovery-proxy"} // listed in the help, but rejected by etcd
	defaults := mustLoad(t, sources{})
	for name, standard := range shown {
		if slices.Contains(gone, name) {
			continue
		}
		if text, ok := corrected[name]; ok {
			standard = text
		}
		l := newLoader(nil)
		o := l.names[name]
		if o == nil {
			t.Errorf("%s: not an option", name)
			continue
		}
		want := optionNamed(name).value
		if err := want.set(standard); err != nil {
			t.Errorf("%s: etcd's default %q: %v", name, standard, err)
			continue
		}
		if got := valueOf(t, defaults, name); got != want.text() {
			t.Errorf("%s is %q, etcd's is %q", name, got, want.text())
		}
		if _, err := (sources{args: []string{"--" + name + "=" + standard, "--advertise-client-urls=http://localhost:2379"}}).load(); err != nil {
			t.Errorf("--%s=%s: %v", name, standard, err)
		}
	}
	for _, name := range gone {
		if _, err := (sources{args: []string{"--" + name, "x"}}).load(); err == nil ||
			!strings.Contains(err.Error(), "flag provided but not defined: -"+name) {
			t.Errorf("--%s: %v", name, err)
		}
	}
}

func TestDefaultsAreTyped(t *testing.T) {
	c := mustLoad(t, sources{})
	if c.Raft.HeartbeatInterval != 100*time.Millisecond || c.Raft.ElectionTicks() != 10 {
		t.Errorf("raft %+v", c.Raft)
	}
	if c.Store.QuotaBytes != 2<<30 || c.Store.ValueCacheBytes != 64<<20 || c.Store.FlushInterval != 100*time.Millisecond {
		t.Errorf("store %+v", c.Store)
	}
	if len(c.Listen.Client) != 1 || c.Listen.Client[0].Host != "localhost:2379" {
		t.Errorf("listen %+v", c.Listen)
	}
	if u := c.Cluster.Initial.Members["default"]; len(u) != 1 || u[0].Host != "localhost:2380" {
		t.Errorf("cluster %+v", c.Cluster.Initial)
	}
	if !c.Gates.On(FastLeaseKeepAlive) || !c.Gates.On(InitialCorruptCheck) || c.Gates.On(LeaseCheckpoint) || c.Gates.On(LeaseCheckpointPersist) {
		t.Error("gates")
	}
}

func TestLaterLayerOverridesEarlierLayer(t *testing.T) {
	s := sources{
		file: "max-txn-ops = 1\nmax-learners = 1\nmax-wals = 1\nfeature-gates = \"PriorityRequest=true\"\n",
		env:  []string{"KVD_MAX_LEARNERS=2", "KVD_MAX_WALS=2", "KVD_MAX_SNAPSHOTS=", "KVD_FEATURE_GATES=SetMemberLocalAddr=true"},
		args: []string{"--max-wals", "3"},
	}
	c := mustLoad(t, s)
	for name, want := range map[string][2]string{
		"max-txn-ops":   {"1", DefaultFile + ":1:1"},
		"max-learners":  {"2", "environment KVD_MAX_LEARNERS"},
		"max-wals":      {"3", "flag --max-wals"},
		"max-snapshots": {"5", "default"},
		"data-dir":      {"default.etcd", "derived from name"},
		"feature-gates": {"SetMemberLocalAddr=true", "environment KVD_FEATURE_GATES"},
	} {
		if got := valueOf(t, c, name); got != want[0] || c.Origin(name).String() != want[1] {
			t.Errorf("%s is %q from %s, want %v", name, got, c.Origin(name), want)
		}
	}
	if c.File != DefaultFile {
		t.Errorf("file %q", c.File)
	}
}

func TestFlagsAreParsedLikeEtcd(t *testing.T) {
	for _, c := range []struct {
		args []string
		name string
		want string
	}{
		{[]string{"--name", "a"}, "name", "a"},
		{[]string{"--name=a"}, "name", "a"},
		{[]string{"-name", "a"}, "name", "a"},
		{[]string{"-name=a"}, "name", "a"},
		{[]string{"--name", "-a"}, "name", "-a"},
		{[]string{"--initial-cluster-token=a=b"}, "initial-cluster-token", "a=b"},
		{[]string{"--name", "a", "--name", "b"}, "name", "b"},
		{[]string{"--pre-vote=false"}, "pre-vote", "false"},
		{[]string{"--enable-pprof"}, "enable-pprof", "true"},
		{[]string{"--enable-pprof=T"}, "enable-pprof", "true"},
		{[]string{"--max-wals", "0x10"}, "max-wals", "16"},
		{[]string{"--heartbeat-interval", "50"}, "heartbeat-interval", "50"},
		{[]string{"--heartbeat-interval", "50ms"}, "heartbeat-interval", "50"},
		{[]string{"--grpc-keepalive-timeout", "90s"}, "grpc-keepalive-timeout", "1m30s"},
		{[]string{"--quota-backend-bytes", "-1"}, "quota-backend-bytes", "-1"},
		{[]string{"--quota-backend-bytes=4GiB"}, "quota-backend-bytes", "4294967296"},
		{[]string{"--listen-metrics-urls", "http://127.0.0.1:2,http://127.0.0.1:1,http://127.0.0.1:2"}, "listen-metrics-urls", "http://127.0.0.1:1,http://127.0.0.1:2"},
		{[]string{"--host-whitelist", "b,a,b"}, "host-whitelist", "a,b"},
		{[]string{"--cors", "http://b.com:80,http://a.com:80"}, "cors", "http://a.com:80,http://b.com:80"},
		{[]string{"--cors", "*"}, "cors", "*"},
		{[]string{"--peer-cert-allowed-cn", "b,a"}, "peer-cert-allowed-cn", "b,a"},
		{[]string{"--feature-gates", "AllAlpha=false", "--feature-gates", "InitialCorruptCheck=true"}, "feature-gates", "AllAlpha=false,InitialCorruptCheck=true"},
		{[]string{"--v", "--snapshot=x", "-vv", "--name=a"}, "name", "a"},
		{[]string{"--v2-deprecation", "gone"}, "v2-deprecation", "write-only"},
		{[]string{"--log-level", "WARN"}, "log-level", "warn"},
		{[]string{"--log-format", "console"}, "log-format", "text"},
		{[]string{"--watch-progress-notify-interval", "0"}, "watch-progress-notify-interval", "10m"},
		{[]string{"--watch-progress-notify-interval", "1ms"}, "watch-progress-notify-interval", "100ms"},
		{[]string{"--raft-read-timeout", "1s"}, "raft-read-timeout", "5s"},
		{[]string{"--warning-unary-request-duration", "0s"}, "warning-unary-request-duration", "300ms"},
		{[]string{"--bcrypt-cost", "99"}, "bcrypt-cost", "10"},
		{[]string{"--backend-bbolt-freelist-type", "list"}, "backend-bbolt-freelist-type", "map"},
		{[]string{"--backend-batch-interval", "20ms"}, "flush-interval", "20ms"},
		{[]string{"--cipher-suites", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"}, "cipher-suites", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"},
		{[]string{"--name", "a", "--initial-advertise-peer-urls", "http://127.0.0.1:2,http://127.0.0.1:1"}, "initial-cluster", "a=http://127.0.0.1:1,a=http://127.0.0.1:2"},
		{[]string{"--name", "a"}, "data-dir", "a.etcd"},
		{[]string{"--listen-peer-urls", ""}, "listen-peer-urls", "http://localhost:2380"},
	} {
		if got := valueOf(t, mustLoad(t, sources{args: c.args}), c.name); got != c.want {
			t.Errorf("%v: %s is %q, want %q", c.args, c.name, got, c.want)
		}
	}
}

func TestExplicitFlushIntervalIsALimit(t *testing.T) {
	for flag, want := range map[string]time.Duration{
		"--name=a": time.Second, "--backend-batch-interval=0": time.Second, "--flush-interval=100ms": 0, "--backend-batch-interval=100ms": 0,
	} {
		if got := mustLoad(t, sources{args: []string{flag}}).MaxFlushDelay(); got != want {
			t.Errorf("with %s, a flush may be postponed for %v, want %v", flag, got, want)
		}
	}
}

func TestHelpAndVersionFlagsAreRecognized(t *testing.T) {
	for _, args := range [][]string{{"-h"}, {"--help"}, {"--name", "a", "-help"}, {"--nonsense", "-h"}} {
		if _, err := (sources{args: args}).load(); !errors.Is(err, ErrHelp) {
			t.Errorf("%v: %v", args, err)
		}
	}
	if _, err := (sources{args: []string{"--version"}}).load(); !errors.Is(err, ErrVersion) {
		t.Error(err)
	}
	if _, err := (sources{args: []string{"--version=false"}}).load(); err != nil {
		t.Error(err)
	}
}

func TestAdvertisedURLsDefaultToAddressOfDefaultRoute(t *testing.T) {
	host := func() (string, error) { return "10.1.2.3", nil }
	args := []string{
		"--listen-peer-urls=http://0.0.0.0:1", "--listen-client-urls=http://0.0.0.0:2",
		"--advertise-client-urls=http://localhost:2379", "--name=a",
	}
	c, err := load(args, nil, files{}.read, host, false)
	testkit.Must(t, err)
	for name, want := range map[string]string{
		"initial-advertise-peer-urls": "http://10.1.2.3:1",
		"advertise-client-urls":       "http://10.1.2.3:2",
		"initial-cluster":             "a=http://10.1.2.3:1",
	} {
		if got := valueOf(t, c, name); got != want {
			t.Errorf("%s is %s, want %s", name, got, want)
		}
	}
	if c, err = load(args, nil, files{}.read, noHost, false); err != nil {
		t.Fatal(err)
	}
	if got := valueOf(t, c, "initial-advertise-peer-urls"); got != "http://localhost:2380" {
		t.Errorf("without a route: %s", got)
	}
}

func TestDataDirDefaultsToStateDirectory(t *testing.T) {
	c := mustLoad(t, sources{env: []string{"STATE_DIRECTORY=/var/lib/kvd"}})
	if c.Member.DataDir != "/var/lib/kvd" || c.Origin("data-dir").String() != "derived from STATE_DIRECTORY" {
		t.Errorf("%s from %s", c.Member.DataDir, c.Origin("data-dir"))
	}
	c = mustLoad(t, sources{env: []string{"STATE_DIRECTORY=/var/lib/kvd"}, args: []string{"--data-dir=/d"}})
	if c.Member.DataDir != "/d" {
		t.Errorf("%s", c.Member.DataDir)
	}
}

func TestExistingMemberInAnotherStateDirectoryIsUsed(t *testing.T) {
	root := t.TempDir()
	env := []string{"STATE_DIRECTORY=" + root + "/etcd:" + root + "/kvd"}
	if got := mustLoad(t, sources{env: env}).Member.DataDir; got != root+"/kvd" {
		t.Errorf("a first start uses %s", got)
	}
	testkit.Must(t, os.MkdirAll(root+"/etcd/member", 0o700))
	if got := mustLoad(t, sources{env: env}).Member.DataDir; got != root+"/etcd" {
		t.Errorf("an existing member uses %s", got)
	}
	testkit.Must(t, os.MkdirAll(root+"/kvd/member", 0o700))
	_, err := Load(nil, env, func(string) ([]byte, error) { return nil, nil })
	testkit.Contains(t, fmt.Sprint(err), "both contain a member", "set data-dir")
}

func TestLocalSocketDefaultsToRuntimeDirectory(t *testing.T) {
	const variable = "RUNTIME_DIRECTORY=/run/kvd"
	for _, c := range []struct {
		from sources
		want string
	}{
		{sources{env: []string{variable}}, "/run/kvd/kvd.sock"},
		{sources{}, ""},
		{sources{env: []string{variable}, args: []string{"--local-socket=none"}}, ""},
		{sources{env: []string{variable}, args: []string{"--local-socket=/s"}}, "/s"},
		// A client URL already uses that path, and its clients are authenticated as before.
		{sources{env: []string{variable}, args: []string{"--listen-client-urls=unix:///run/kvd/kvd.sock", "--advertise-client-urls=http://127.0.0.1:1"}}, ""},
	} {
		if got := mustLoad(t, c.from).Listen.Local; got != c.want {
			t.Errorf("%v: %q, want %q", c.from, got, c.want)
		}
	}
}

func TestCredentialsResolveToPaths(t *testing.T) {
	s := sources{args: []string{"--key-file=credential:key"}, env: []string{"CREDENTIALS_DIRECTORY=/run/c"}}
	if c := mustLoad(t, s); c.ClientTLS.KeyFile != "/run/c/key" {
		t.Errorf("%s", c.ClientTLS.KeyFile)
	}
	s.env = nil
	errs := errorsOf(t, s)
	if len(errs) != 1 || errs[0].Source != "flag --key-file" || !strings.Contains(errs[0].Problem, "LoadCredential=") {
		t.Errorf("%v", errs)
	}
}

func TestAuthTokenKeysMayBeCredentials(t *testing.T) {
	const jwt = "jwt,pub-key=%s/pub,priv-key=%s/key,sign-method=RS256"
	s := sources{args: []string{"--auth-token=jwt,pub-key=credential:pub,priv-key=credential:key,sign-method=RS256"}, env: []string{"CREDENTIALS_DIRECTORY=/run/c"}}
	if c := mustLoad(t, s); c.Auth.Token != strings.ReplaceAll(jwt, "%s", "/run/c") {
		t.Error(c.Auth.Token)
	}
	s.env = nil
	if errs := errorsOf(t, s); len(errs) != 1 || !strings.Contains(errs[0].Problem, "LoadCredential=") {
		t.Errorf("%v", errs)
	}
}

// loadAsTool loads a configuration as the administrative tools do.
func loadAsTool(t *testing.T, path, text string) (*Config, error) {
	t.Helper()
	return load([]string{"--config-file=" + path}, nil, files{path: text}.read, noHost, true)
}

func TestToolsUseDataDirOfService(t *testing.T) {
	for path, want := range map[string]string{
		"/etc/kvd/kvd.toml":   "/var/lib/kvd, derived from kvd.service",
		"/etc/kvd/other.toml": "/var/lib/kvd/other, derived from kvd@other.service",
		"/srv/kvd.toml":       "n1.etcd, derived from name",
	} {
		c := testkit.Value(loadAsTool(t, path, `name = "n1"`))(t)
		if got := c.Member.DataDir + ", " + c.Origin("data-dir").String(); got != want {
			t.Errorf("%s: %s, want %s", path, got, want)
		}
	}
	c, err := loadAsTool(t, "/etc/kvd/kvd.toml", `data-dir = "/srv/data"`)
	if err != nil || c.Member.DataDir != "/srv/data" {
		t.Errorf("%+v, %v", c, err)
	}
}

func TestToolsDoNotRequireCredentialsOfService(t *testing.T) {
	c, err := loadAsTool(t, "/etc/kvd/kvd.toml", `
cert-file = "credential:crt"
key-file = "credential:key"
auth-token = "jwt,priv-key=credential:jwt,sign-method=HS256"
`)
	testkit.Must(t, err)
	if c.ClientTLS.KeyFile != "credential:key" || c.Auth.Token != "jwt,priv-key=credential:jwt,sign-method=HS256" {
		t.Errorf("%s, %s", c.ClientTLS.KeyFile, c.Auth.Token)
	}
	if all := strings.Join(c.Warnings, "\n"); strings.Count(all, "only the service can read") != 3 || !strings.Contains(all, "key-file is credential:key, which only") {
		t.Errorf("warnings: %s", all)
	}
	if _, err := loadAsTool(t, "/etc/kvd/kvd.toml", `cert-file = "credential:../crt"`); err == nil || !strings.Contains(err.Error(), "a single path component") {
		t.Errorf("an invalid name: %v", err)
	}
}

func TestRetentionIsParsedByCompactionMode(t *testing.T) {
	for _, c := range []struct {
		mode, text string
		window     time.Duration
		revisions  int64
	}{
		{"periodic", "0", 0, 0},
		{"periodic", "", 0, 0},
		{"periodic", "3", 3 * time.Hour, 0},
		{"periodic", "5m", 5 * time.Minute, 0},
		{"revision", "1000", 0, 1000},
	} {
		got := mustLoad(t, sources{args: []string{"--auto-compaction-mode", c.mode, "--auto-compaction-retention", c.text}}).Compaction
		if got.Window != c.window || got.Revisions != c.revisions {
			t.Errorf("%s %s: %v, %d", c.mode, c.text, got.Window, got.Revisions)
		}
	}
}

func TestForeignVariablesOnlyCauseWarnings(t *testing.T) {
	c := mustLoad(t, sources{env: []string{
		"ETCD_NAME=x", "ETCD_UNSUPPORTED_ARCH=arm", "KVD_SERVICE_HOST=10.0.0.1", "KVD_PORT_2379_TCP=tcp://10.0.0.1:2379", "PATH=/bin",
	}})
	if c.Member.Name != "default" {
		t.Error("an ETCD_ variable was read")
	}
	warnings := strings.Join(c.Warnings, "\n")
	for _, want := range []string{
		"ETCD_NAME is not read; kvd's name for it is KVD_NAME", "ETCD_UNSUPPORTED_ARCH is not read",
		"KVD_SERVICE_HOST", "KVD_PORT_2379_TCP",
	} {
		if !strings.Contains(warnings, want) {
			t.Errorf("no warning %q in\n%s", want, warnings)
		}
	}
}

func TestDataInEtcdDataDirPreventsEmptyStart(t *testing.T) {
	left, own := t.TempDir(), t.TempDir()
	for _, dir := range []string{left, own} {
		testkit.Must(t, os.Mkdir(filepath.Join(dir, "member"), 0o700))
	}
	variable := "ETCD_DATA_DIR=" + left
	if text := errorsOf(t, sources{env: []string{variable}}).Error(); !strings.Contains(text, "the directory contains a member's data") || !strings.Contains(text, "KVD_DATA_DIR") {
		t.Error(text)
	}
	for _, s := range []sources{
		{env: []string{variable, "STATE_DIRECTORY=" + own}},
		{env: []string{variable}, args: []string{"--data-dir=" + t.TempDir()}},
		{env: []string{variable}, args: []string{"--proxy=on"}},
	} {
		mustLoad(t, s)
	}
}

// Docker keeps the quotes in an --env-file, so the data would go to a directory with quotes in its
// name.
func TestSurroundingQuotesAndSpacesCauseWarnings(t *testing.T) {
	for variable, want := range map[string]string{
		`KVD_DATA_DIR="/data"`:            "environment KVD_DATA_DIR: data-dir: the quotes are part of the value",
		`KVD_LOG_OUTPUTS='stdout'`:        "environment KVD_LOG_OUTPUTS: log-outputs: the quotes are part of the value",
		"KVD_DATA_DIR=/data ":             "environment KVD_DATA_DIR: data-dir: the surrounding spaces are part of the value",
		"KVD_LOG_OUTPUTS= stdout":         "",
		`KVD_DISCOVERY_PASSWORD="secret"`: "",
		`KVD_NAME="`:                      "",
	} {
		said := strings.Join(mustLoad(t, sources{env: []string{variable}}).Warnings, "\n")
		if !strings.Contains(said, want) || want == "" && strings.Contains(said, "part of the value") {
			t.Errorf("%s: the warnings are %s", variable, said)
		}
	}
}

// Without a name, the initial cluster is etcd's default, regardless of the advertised URLs.
func TestAdvertisingWithoutNameReportsMissingName(t *testing.T) {
	const advertised, missing = "--initial-advertise-peer-urls=http://10.0.0.1:2380", "will fail; set name"
	for _, c := range []struct {
		args []string
		want bool
	}{
		{[]string{advertised}, true},
		{[]string{advertised, "--name=a"}, false},
		{[]string{advertised, "--initial-cluster=default=http://10.0.0.1:2380"}, false},
		{nil, false},
	} {
		if said := mustLoad(t, sources{args: c.args}).Warnings; strings.Contains(strings.Join(said, "\n"), missing) != c.want {
			t.Errorf("%q: %q", c.args, said)
		}
	}
}

// kvd accepts insecure cipher suites as etcd does, but warns because of etcd's advisory
// GHSA-5x4g-q5rc-36jp.
func TestInsecureCipherSuitesCauseWarnings(t *testing.T) {
	const good, bad = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256", "TLS_RSA_WITH_AES_128_CBC_SHA"
	c := mustLoad(t, sources{args: []string{"--cipher-suites=" + good + "," + bad}})
	warnings := strings.Join(c.Warnings, "\n")
	if !strings.Contains(warnings, "cipher-suites: "+bad+" is no longer considered secure") || strings.Contains(warnings, good) {
		t.Errorf("the warnings are %q", c.Warnings)
	}
	if c := mustLoad(t, sources{}); len(c.TLS.CipherSuites) != 0 {
		t.Errorf("without the option, Go's own are not in force: %v", c.TLS.CipherSuites)
	}
}

func TestEtcdFeatureFlagsAreAccepted(t *testing.T) {
	for _, args := range []string{
		"--feature-gates=AllAlpha=true",
		"--initial-cluster=default=http://127.0.0.1:1,b=http://127.0.0.1:2",
		"--initial-cluster-state=existing",
		"--discovery-endpoints=a:1 --discovery-token=t",
		"--discovery-srv=example.com --discovery-srv-name=x",
		"--force-new-cluster",
		"--enable-distributed-tracing",
		"--auth-token=jwt,pub-key=a,sign-method=RS256",
	} {
		if _, err := (sources{args: strings.Fields(args)}).load(); err != nil {
			t.Errorf("%s: %v", args, err)
		}
	}
}

// The default initial cluster would be a second, conflicting way to find the other members.
func TestDiscoveryReplacesDefaultInitialCluster(t *testing.T) {
	for _, args := range []string{
		"--discovery-srv=example.com", "--discovery-srv-name=x", "--discovery-endpoints=a:1,b:2 --discovery-token=t",
		"--name=n1 --discovery-srv=example.com", "--name=n1 --discovery-endpoints=a:1 --discovery-token=t",
	} {
		c := mustLoad(t, sources{args: strings.Fields(args)})
		if len(c.Cluster.Initial.Members) != 0 {
			t.Errorf("%s: %v", args, c.Cluster.Initial)
		}
	}
}

func TestKubeadmFlagsAreAccepted(t *testing.T) {
	c := mustLoad(t, sources{args: strings.Fields(`
		--advertise-client-urls=https://10.0.0.5:2379 --cert-file=/etc/kubernetes/pki/etcd/server.crt
		--client-cert-auth=true --data-dir=/var/lib/etcd --feature-gates=InitialCorruptCheck=true
		--initial-advertise-peer-urls=https://10.0.0.5:2380 --initial-cluster=cp=https://10.0.0.5:2380
		--key-file=/etc/kubernetes/pki/etcd/server.key
		--listen-client-urls=https://127.0.0.1:2379,https://10.0.0.5:2379
		--listen-metrics-urls=http://127.0.0.1:2381 --listen-peer-urls=https://10.0.0.5:2380 --name=cp
		--peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt --peer-client-cert-auth=true
		--peer-key-file=/etc/kubernetes/pki/etcd/peer.key
		--peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt --snapshot-count=10000
		--trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt --watch-progress-notify-interval=5s`)})
	if len(c.Listen.Client) != 2 || c.ClientTLS.TrustedCAFile == "" || !c.PeerTLS.ClientCertAuth {
		t.Errorf("%+v %+v", c.Listen, c.ClientTLS)
	}
}

func TestSeedsAreSortedByName(t *testing.T) {
	initial := testkit.Value(ParseInitialCluster("b=http://127.0.0.1:4,a=http://127.0.0.1:2,b=http://127.0.0.1:3"))(t)
	want := []bootstrap.Seed{
		{Name: "a", PeerURLs: []string{"http://127.0.0.1:2"}},
		{Name: "b", PeerURLs: []string{"http://127.0.0.1:3", "http://127.0.0.1:4"}},
	}
	if got := initial.Seeds(); !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestEveryURLWithTheOldAddressIsMoved(t *testing.T) {
	ports := map[string]string{
		"listen-peer-urls": "2380", "initial-advertise-peer-urls": "2380", "listen-client-urls": "2379", "advertise-client-urls": "2379",
		"listen-client-http-urls": "2378", "listen-metrics-urls": "2381", "listen-ui-urls": "2382",
	}
	args := []string{"--allow-insecure-listen"}
	for name, port := range ports {
		args = append(args, "--"+name+"=http://10.0.0.1:"+port)
	}
	c := mustLoad(t, sources{args: args})
	moved, settings := c.AtAddress("10.0.0.1", "10.0.0.9")
	for name, port := range ports {
		if want := (Setting{Name: name, Value: "http://10.0.0.9:" + port}); !slices.Contains(settings, want) {
			t.Errorf("%v lacks %v", settings, want)
		}
	}
	if _, left := moved.AtAddress("10.0.0.1", "10.0.0.9"); len(left) > 0 {
		t.Errorf("the copy still has the old address in %v", left)
	}
	if _, again := c.AtAddress("10.0.0.1", "10.0.0.9"); len(again) != len(ports) {
		t.Errorf("the original has changed: it has the old address only in %v", again)
	}
}

func TestKubernetesServicesDoNotAffectTheConfiguration(t *testing.T) {
	withFile := files{DefaultFile: `name = "from-toml"`}
	for _, service := range []string{"KVD", "KVD_CLIENT", "KVD_0", "KVD_SOCKET_REUSE", "ETCD", "ETCD_SOCKET_REUSE"} {
		var environ []string
		for _, link := range []string{
			"SERVICE_HOST=fd00::1", "SERVICE_PORT=2379", "SERVICE_PORT_GRPC_TLS=2379", "PORT=tcp://[fd00::1]:2379",
			"PORT_2379_TCP=tcp://[fd00::1]:2379", "PORT_2379_TCP_PROTO=tcp", "PORT_53_UDP_PORT=53", "PORT_9_SCTP_ADDR=fd00::1",
		} {
			environ = append(environ, service+"_"+link)
		}
		for _, load := range []func([]string, []string, ReadFile) (*Config, error){Load, LoadAsEtcd, LoadForTools} {
			if c, err := load(nil, environ, withFile.read); err != nil || c.Member.Name != "from-toml" {
				t.Errorf("%s: the file was not applied: %v", service, err)
			}
			for _, args := range []string{"--socket-reuse-port", "--proxy=on --initial-cluster=a=http://127.0.0.1:1"} {
				if _, err := load(strings.Fields(args), environ, files{}.read); err != nil {
					t.Errorf("%s, %s: %v", service, args, err)
				}
			}
		}
	}
	if c := mustLoad(t, sources{env: []string{"KVD_SOCKET_REUSE_PORT=true", "KVD_PORT=2379"}}); !c.Listen.ReusePort {
		t.Error("an option was taken for a Service")
	}
	testkit.Contains(t, errorsOf(t, sources{env: []string{"KVD_CLIENT_PORT=2379"}}).Error(), "unknown option")
}

// Other rules would select another data directory than the one that holds the data.
func TestFlagsBesideAServiceNamedEtcdKeepEtcdsRules(t *testing.T) {
	c, err := LoadAsEtcd([]string{"--name=a"}, []string{"ETCD_SERVICE_HOST=fd00::1"}, files{DefaultFile: `data-dir = "/other"`}.read)
	if err != nil || c.File != "" {
		t.Errorf("kvd.toml was read: %v", err)
	}
}
