package config

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// loadAsEtcd loads space-separated arguments and variables, in a container without kvd's default file.
func loadAsEtcd(args, environ string) (*Config, error) {
	f := files{"/own.toml": `name = "from-toml"`, "/etcd.conf": "name: from-file\ndata-dir: /none/file"}
	return LoadAsEtcd(strings.Fields(args), strings.Fields(environ), f.read)
}

func memberDir(t *testing.T) string {
	dir := t.TempDir()
	testkit.Must(t, os.Mkdir(filepath.Join(dir, "member"), 0o700))
	return dir
}

func TestAsEtcdSourcesCombineByEtcdRules(t *testing.T) {
	for _, c := range []struct{ args, environ, name, dataDir, warning string }{
		{"", "", "default", "default.etcd", ""},
		{"--name=a", "STATE_DIRECTORY=/none/state", "a", "a.etcd", ""},
		{"--name=a", "ETCD_DATA_DIR=/none/a ETCD_WAL_DIR=", "a", "/none/a", ""},
		{"", "ETCD_NAME=a KVD_NAME=b", "b", "b.etcd", ""},
		{"", "ETCD_PORT=tcp://10.0.0.1:2379", "default", "default.etcd", "ETCD_PORT is not read"},
		{"", "ETCD_name=a", "default", "default.etcd", "ETCD_name is not read"},
		{"", "ETCD_BACKUP=yes", "default", "default.etcd", "ETCD_BACKUP is not read"},
		{"", "ETCD_VERSION=3.5.16", "default", "default.etcd", "ETCD_VERSION is not read"},
		{"--name=a", "ETCD_NAME=b ETCD_CONFIG_FILE=/etcd.conf", "from-file", "/none/file", "ETCD_NAME has no effect"},
		{"--config-file=/etcd.conf", "ETCD_CONFIG_FILE=/missing", "from-file", "/none/file", ""},
		{"", "KVD_CONFIG_FILE=/own.toml", "from-toml", "from-toml.etcd", ""},
		{"--config-file=/own.toml", "STATE_DIRECTORY=/none/state", "from-toml", "/none/state", ""},
	} {
		t.Run(c.args+" "+c.environ, func(t *testing.T) {
			got := testkit.Value(loadAsEtcd(c.args, c.environ))(t)
			if got.Member.Name != c.name || got.Member.DataDir != c.dataDir {
				t.Errorf("got %+v, want the name %s and the directory %s", got.Member, c.name, c.dataDir)
			}
			testkit.Contains(t, strings.Join(got.Warnings, "\n"), c.warning)
		})
	}
}

func TestAsEtcdInvalidSettingsAreRejected(t *testing.T) {
	for _, c := range []struct{ args, environ, want string }{
		{"--name=a", "ETCD_NAME=a", "environment ETCD_NAME: the variable conflicts with the flag --name"},
		{"--name=a", "ETCD_NAME=", "conflicts with the flag --name"},
		{"--experimental-initial-corrupt-check", "ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=true", "conflicts"},
		{"", "ETCD_MAX_WALS=many", `invalid value "many" for ETCD_MAX_WALS`},
		{"", "ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=maybe", "invalid boolean value"},
		{"--enable-v2=maybe", "", "invalid boolean value"},
		{"", "ETCD_CONFIG_FILE=/missing", "environment ETCD_CONFIG_FILE: config-file: cannot read /missing"},
		{"", "ETCD_DISCOVERY=https://discovery.example/x", "v2 discovery service is not supported"},
		{"--config-file=/etcd.conf", "ETCD_DATA_DIR=/none/volume", "make it agree with /etcd.conf"},
	} {
		if _, err := loadAsEtcd(c.args, c.environ); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s %s: got %v, want %q", c.environ, c.args, err, c.want)
		}
	}
}

func TestAsEtcdVersionIgnoresTheOtherSources(t *testing.T) {
	if _, err := loadAsEtcd("--name=a --version", "ETCD_NAME=b ETCD_CONFIG_FILE=/missing"); !errors.Is(err, ErrVersion) {
		t.Error(err)
	}
}

func TestAsEtcdOptionsOfOlderVersionsAreAccepted(t *testing.T) {
	c := testkit.Value(loadAsEtcd(
		"--enable-v2 --logger=zap --v2-deprecation not-yet --proxy-failure-wait 2500 --discovery=https://discovery.example/x "+
			"--experimental-compact-hash-check-enabled=false --data-dir="+memberDir(t),
		"ETCD_PROXY=off ETCD_PROXY_DIAL_TIMEOUT=300 ETCD_EXPERIMENTAL_ENABLE_V2V3=v2 "+
			"ETCD_EXPERIMENTAL_INITIAL_CORRUPT_CHECK=false ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL=5s"))(t)
	if c.Proxy.FailureWait != 2500*time.Millisecond || c.Proxy.DialTimeout != 300*time.Millisecond || c.Watch.ProgressInterval != 5*time.Second {
		t.Errorf("got %+v and %+v", c.Proxy, c.Watch)
	}
	if c.Gates.On(InitialCorruptCheck) || c.Gates.On(CompactHashCheck) {
		t.Errorf("a gate was not disabled: %v", c.Gates.States())
	}
	testkit.Contains(t, strings.Join(c.Warnings, "\n"),
		"flag --enable-v2 has no effect", "ETCD_EXPERIMENTAL_ENABLE_V2V3 has no effect", "flag --discovery: ignored because the member already has data")

	c = testkit.Value(loadAsEtcd("--enable-v2=false", ""))(t)
	if warnings := strings.Join(c.Warnings, "\n"); strings.Contains(warnings, "enable-v2") {
		t.Error(warnings)
	}
}

func TestUnreadEtcdVariablesPreventAContradictingBootstrap(t *testing.T) {
	const two = "a=http://localhost:2380,b=http://b:2380"
	volume := t.TempDir()
	for _, c := range []struct{ args, variable, want string }{
		{"", "ETCD_DATA_DIR=" + volume, "rename the ETCD_ variables to KVD_DATA_DIR"},
		{"--data-dir=" + t.TempDir(), "ETCD_DATA_DIR=" + volume, ""},
		{"", "ETCD_INITIAL_CLUSTER=" + two, `would bootstrap a member with initial-cluster="a=http://localhost:2380"`},
		{"--initial-cluster=a=http://localhost:2380", "ETCD_INITIAL_CLUSTER=" + two, ""},
		{"", "ETCD_INITIAL_CLUSTER=nonsense", "would bootstrap"},

		{"--data-dir=" + volume + "/", "ETCD_DATA_DIR=" + volume, ""},
		{"--initial-cluster=b=http://b:2380,a=http://localhost:2380", "ETCD_INITIAL_CLUSTER=" + two, ""},
		{"--data-dir=" + memberDir(t), "ETCD_INITIAL_CLUSTER=" + two, ""},
		{"", "ETCD_INITIAL_CLUSTER=", ""},
	} {
		_, err := sources{args: strings.Fields("--name=a " + c.args), env: []string{c.variable}}.load()
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s %s: got %v, want %q", c.variable, c.args, err, c.want)
		}
	}
}

func TestAsEtcdDefaultFileAppliesOnlyWithoutEtcdVariables(t *testing.T) {
	host := files{DefaultFile: `name = "from-toml"`}
	for environ, want := range map[string]string{"": "from-toml", "ETCD_MAX_WALS=3": "default"} {
		if got := testkit.Value(LoadAsEtcd(nil, strings.Fields(environ), host.read))(t).Member.Name; got != want {
			t.Errorf("%q: the name is %s, want %s", environ, got, want)
		}
	}
}
