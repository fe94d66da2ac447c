package etcdconfig_test

import (
	"fmt"
	"io/fs"
	"strings"
	"testing"

	"github.com/BurntSushi/toml"

	"kvd/internal/config"
	"kvd/internal/testkit"
)

// The tests go through package config, which supplies the Schema.

// files is a fake file system.
type files map[string]string

func (f files) read(name string) ([]byte, error) {
	data, ok := f[name]
	if !ok {
		return nil, &fs.PathError{Op: "open", Path: name, Err: fs.ErrNotExist}
	}
	return []byte(data), nil
}

func importYAML(t *testing.T, text string) (*config.Imported, map[string]any) {
	t.Helper()
	imported := testkit.Value(importText("etcd.yml", []byte(text)))(t)
	return imported, optionsOf(t, imported)
}

// optionsOf returns the options in an imported file.
func optionsOf(t *testing.T, imported *config.Imported) map[string]any {
	t.Helper()
	values := map[string]any{}
	if _, err := toml.Decode(imported.Text, &values); err != nil {
		t.Fatalf("%v\n%s", err, imported.Text)
	}
	return values
}

func importText(name string, text []byte) (*config.Imported, error) {
	return config.ImportFile(name, files{name: string(text)}.read)
}

func TestImportReadsEnvironmentFile(t *testing.T) {
	f := files{"/etc/default/etcd": `
# ETCD_NAME=no
ETCD_NAME=zeta
ETCD_HEARTBEAT_INTERVAL=500
ETCD_MAX_WALS=3
export ETCD_DATA_DIR='/data'
ETCD_LISTEN_PEER_URLS=http://127.0.0.1:1
ETCD_LOG_ROTATION_CONFIG_JSON="{\"maxsize\": 7}"
ETCD_LOG_OUTPUTS=stderr,\
/var/log/etcd
ETCD_LOG_FORMAT=json
ETCDCTL_API=3
OTHER=1 # whatever
ETCD_WHAT=x
# of this host
ETCD_NAME="alpha"
ETCD_HEARTBEAT_INTERVAL=100
ETCD_MAX_WALS=
`}
	imported := testkit.Value(config.ImportEnvironmentFile("/etc/default/etcd", f.read))(t)
	want := `map[data-dir:/data heartbeat-interval:100 listen-peer-urls:[http://127.0.0.1:1] log-format:json ` +
		`log-outputs:[stderr /var/log/etcd] log-rotation-config-json:{"maxsize": 7} name:alpha]`
	if got := fmt.Sprint(optionsOf(t, imported)); got != want || len(imported.Errors) > 0 {
		t.Errorf("%s\nwant %s\n%v", got, want, imported.Errors)
	}
	if len(imported.Lost) != 1 || !strings.Contains(imported.Lost[0], "/etc/default/etcd:14 (ETCD_WHAT)") {
		t.Error(imported.Lost)
	}
}

// The import does not guess ambiguous values, and fails if the input has no settings.
func TestImportRejectsAmbiguousOrEmptyEnvironment(t *testing.T) {
	for _, c := range []struct{ text, want string }{
		{"ETCD_NAME=a\nETCD_DATA_DIR=\"/d\" # data\n", "f:2: ETCD_DATA_DIR: systemd treats the trailing comment"},
		{"ETCD_NAME=$(hostname)\n", "f:1: ETCD_NAME: a shell expands $"},
		{"name: n1\ndata-dir: /d\n", "it sets no ETCD_ variable; it looks like an etcd configuration file, so pass it without"},
		{"NAME=a\n", "it sets no ETCD_ variable"},
		{"", "it sets no ETCD_ variable"},
		{"ETCD_NAME=\xe4\n", "f: line 1 is not valid UTF-8 text"},
		{"ETCD_CONFIG_FILE=/none\n", "read the etcd configuration file named by f:1 (ETCD_CONFIG_FILE): open /none: file does not exist"},
	} {
		_, err := config.ImportEnvironmentFile("f", files{"f": c.text}.read)
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%q: %v\nwant %s", c.text, err, c.want)
		}
	}
	if _, err := config.ImportEnvironment([]string{"HOME=/"}, nil); err == nil || !strings.Contains(err.Error(), "no ETCD_ variable") {
		t.Error(err)
	}
}

func TestImportFollowsConfigFileVariable(t *testing.T) {
	f := files{"f": "ETCD_NAME=a\nETCD_CONFIG_FILE=/etcd.yml\n", "/etcd.yml": "name: b\ndata-dir: /d\n"}
	imported := testkit.Value(config.ImportFile("f", f.read))(t)
	if got := fmt.Sprint(optionsOf(t, imported)); got != "map[data-dir:/d name:b]" || len(imported.Errors) > 0 {
		t.Errorf("%s, %v", got, imported.Errors)
	}
	if len(imported.Lost) != 1 || !strings.Contains(imported.Lost[0], "etcd reads /etcd.yml instead") {
		t.Error(imported.Lost)
	}
}

func TestImportReadsSystemdUnit(t *testing.T) {
	f := files{
		"/u/etcd.service": `[Unit]
Description=etcd
[Service]
Environment=ETCD_NAME=none "ETCD_LOG_OUTPUTS=stderr" DAEMON_ARGS=
Environment=ETCD_DATA_DIR=/var/lib/%p/100%% ETCD_MAX_WALS=3
EnvironmentFile=-/etc/default/%p
EnvironmentFile=-/none
Type=notify
ExecStart=/usr/bin/etcd $DAEMON_ARGS --max-wals=${WALS} --enable-pprof \
  --max-txn-ops 9
`,
		"/etc/default/etcd": "ETCD_NAME=\"n1\"\nDAEMON_ARGS=\"--snapshot-count=5 --pre-vote=false\"\nWALS=4\nexport ETCD_MAX_SNAPSHOTS=1\n",
	}
	imported := testkit.Value(config.ImportFile("/u/etcd.service", f.read))(t)
	want := "map[data-dir:/var/lib/etcd/100% enable-pprof:true log-outputs:[stderr] max-txn-ops:9 max-wals:4 name:n1 pre-vote:false snapshot-count:5]"
	if got := fmt.Sprint(optionsOf(t, imported)); got != want || len(imported.Errors) > 0 || len(imported.Lost) > 0 {
		t.Errorf("%s\nwant %s\n%v %v", got, want, imported.Errors, imported.Lost)
	}
	for _, c := range []struct{ text, want string }{
		{"EnvironmentFile=/none\nExecStart=/bin/etcd", "u:2 (EnvironmentFile): open /none: file does not exist"},
		{"ExecStart=/bin/bash -c \"etcd --name=$(hostname)\"", "u:2 (ExecStart): it does not start etcd itself"},
		{"ExecStart=/bin/bash -c \"ETCD_NAME=a etcd\"", "it does not start etcd itself"},
		{"ExecStart=/bin/sh -c \". /etc/etcd.env; etcd\"", "it does not start etcd itself"},
		{"ExecStart=/bin/etcd gateway start", "it does not start a member"},
		{"ExecStart=/bin/etcd\nExecStart=", "it has 0 commands"},
		{"ExecStart=/bin/etcd --name=%q", "cannot expand the specifier %q"},
		{"ExecStart=/bin/etcd \"--name=a", "a quote is not closed"},
	} {
		_, err := config.ImportFile("u", files{"u": "[Service]\n" + c.text + "\n"}.read)
		if err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v\nwant %s", c.text, err, c.want)
		}
	}
}

func TestImportTranslatesV2Proxy(t *testing.T) {
	old := "proxy: %s\nproxy-refresh-interval: 2000\nproxy-read-timeout: 7\ndata-dir: /d\ninitial-cluster: a=http://h:1\n"
	imported, got := importYAML(t, fmt.Sprintf(old, "on"))
	want := "map[data-dir:/d initial-cluster:a=http://h:1 proxy:on proxy-refresh-interval:2s]"
	if fmt.Sprint(got) != want || len(imported.Errors) > 0 || len(imported.Lost) != 1 {
		t.Errorf("%v\nwant %s\n%v %v", got, want, imported.Errors, imported.Lost)
	}
	imported, got = importYAML(t, fmt.Sprintf(old, "off"))
	if fmt.Sprint(got) != "map[data-dir:/d initial-cluster:a=http://h:1]" || len(imported.Lost) > 0 {
		t.Errorf("%v, %v", got, imported.Lost)
	}
	if imported, _ = importYAML(t, fmt.Sprintf(old, "maybe")); len(imported.Errors) == 0 {
		t.Error("etcd did not start with it")
	}
}

// If a setting affected etcd's startup but cannot be imported, kvd must not start.
func TestUnconvertedSettingPreventsStart(t *testing.T) {
	for _, text := range []string{
		"discovery: https://discovery.example/x\n", "name: {a: b}\n", "max-wals: many\n", "socket-options: 3\n",
		"discovery-config: {client: {secure: {server-name: x}}}\n",
	} {
		imported, got := importYAML(t, text)
		if len(imported.Lost) != 1 || len(imported.Errors) != 1 || got["not-taken-over"] == nil || !strings.Contains(imported.Errors[0].Error(), "not-taken-over") {
			t.Errorf("%q: %v, %v", text, imported.Lost, imported.Errors)
		}
	}
}

func TestImportResolvesMergedMappings(t *testing.T) {
	imported, got := importYAML(t, `
x-tls: &tls {cert-file: /c, key-file: /k}
more: &more
  <<: *tls
  key-file: /other
  trusted-ca-file: &ca /ca
name: a
data-dir: /d
client-transport-security:
  <<: [*tls, *more]
  cert-file: /mine
peer-transport-security:
  <<: *more
  allowed-cn: [*ca]
`)
	want := "map[cert-file:/mine data-dir:/d key-file:/k name:a peer-cert-allowed-cn:[/ca] peer-cert-file:/c peer-key-file:/other " +
		"peer-trusted-ca-file:/ca trusted-ca-file:/ca]"
	if fmt.Sprint(got) != want || len(imported.Errors) > 0 {
		t.Errorf("%v\nwant %s\n%v", got, want, imported.Errors)
	}
}

func TestImportAddsDefaultAdvertisedURLs(t *testing.T) {
	imported, got := importYAML(t, "name: a\ndata-dir: /d\nlisten-client-urls: http://10.0.0.1:2379\n")
	if fmt.Sprint(got["advertise-client-urls"]) != "[http://localhost:2379]" || len(imported.Errors) > 0 {
		t.Errorf("%v, %v", got, imported.Errors)
	}
}

// etcd ignores an option at the top level of the file if it belongs to a group.
func TestImportIgnoresKeysThatEtcdIgnores(t *testing.T) {
	imported, got := importYAML(t, "name: a\ndata-dir: /d\ncert-file: /c\nraft-read-timeout: 9000000000\nnama: b\ndiscovery:\n")
	if fmt.Sprint(got) != "map[data-dir:/d name:a]" || len(imported.Lost) != 3 || len(imported.Errors) > 0 {
		t.Errorf("%v, %q, %v", got, imported.Lost, imported.Errors)
	}
}

func TestImportReadsUnitWithSimpleShellWrapper(t *testing.T) {
	for _, command := range []string{
		`/bin/bash -c "GOMAXPROCS=$(nproc) /usr/bin/etcd"` + "\nEnvironment=ETCD_NAME=n1",
		`/bin/sh -c "exec etcd --name=\"${NODE}\""` + "\nEnvironment=NODE=n1",
	} {
		imported := testkit.Value(config.ImportFile("u", files{"u": "[Service]\nEnvironment=ETCD_DATA_DIR=/d\nExecStart=" + command + "\n"}.read))(t)
		if got := fmt.Sprint(optionsOf(t, imported)); got != "map[data-dir:/d name:n1]" || len(imported.Errors) > 0 || len(imported.Lost) > 0 {
			t.Errorf("%s: %s %v %v", command, got, imported.Errors, imported.Lost)
		}
	}
}

func TestImportRejectsPastedText(t *testing.T) {
	for text, want := range map[string]string{
		"name:\u00a0a\n": "it holds no options",
		"name: a\ndata-dir:\u00a0/d\nmax-wals: 5\n": "line 2",
		"# “mine”\n```yaml\nname: a\n```\n":         "line 2",
	} {
		if _, err := importText("etcd.yml", []byte(text)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: %v", text, err)
		}
	}
}
