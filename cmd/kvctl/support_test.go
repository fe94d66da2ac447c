package main

import (
	"bytes"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"kvd/cmd/internal/cli"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// secretWord stands for every secret that is planted in the sources of a support bundle.
const secretWord = "S3CRETword"

// newFakeWithPages returns a member with the usual HTTP endpoints, whose responses contain secrets.
func newFakeWithPages(t *testing.T) *fake {
	t.Helper()
	pages := map[string]string{
		"/version":     `{"etcdserver":"3.7.5"}`,
		"/kvd/version": `{"version":"1.2.3","token":"` + secretWord + `"}`,
		"/health":      "well\n-----BEGIN EC PRIVATE KEY-----\n" + secretWord + "\n-----END EC PRIVATE KEY-----\nit is\n",
		"/livez":       "ok\nAuthorization: Bearer " + secretWord + ".x\n",
		"/metrics":     "kvd_backup_last_timestamp_seconds{target=\"file:///b\"} " + strconv.FormatInt(time.Now().Unix(), 10) + "\nup 1\nodd{password=\"" + secretWord + "\",peer=\"https://u:" + secretWord + "/@p@10.0.0.1\"} 7\n",
		"/debug/vars": `{"cmdline":["kvd","--name=n1","--discovery-password","` + secretWord + `","--discovery-user=root:` + secretWord + `","--proxy-namespace",` +
			`"` + secretWord + `"],"raft.status":{"Term":3,"password":"` + secretWord + `"}}`,
	}
	f := &fake{name: "A"}
	f.addr = fakeetcd.StartWithPages(t, f, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if page, ok := pages[r.URL.Path]; ok {
			fmt.Fprint(w, page)
		} else {
			http.NotFound(w, r)
		}
	})).Addr
	f.ends = []string{"http://" + f.addr, "http://root:" + secretWord + "@127.0.0.1:1"}
	return f
}

// newHost puts fake versions of the system's programs at the front of PATH.
func newHost(t *testing.T) {
	t.Helper()
	dir := t.TempDir()
	record := func(message string) string {
		return fmt.Sprintf(`{"__REALTIME_TIMESTAMP":"1766000000000000","MESSAGE":%s,"PRIORITY":"4","SYSLOG_IDENTIFIER":"kvd","_PID":"7"}`, message)
	}
	journal := strings.Join([]string{
		record(`"slow request method=/etcdserverpb.KV/Range span=\"[\\\"` + secretWord + `\\\", …)\" took=2s"`),
		record(`"a claim stays key=` + secretWord + ` lease=7"`),
		record(`"{\"level\":\"warn\",\"msg\":\"in JSON\",\"span\":\"` + secretWord + `\",\"took\":\"3s\"}"`),
		record(`"panic: index: \"` + secretWord + `\\\"` + secretWord + `\" is twice there"`),
		record(`[98,121,116,101,115]`),
		record(`null`),
	}, "\n")
	for name, script := range map[string]string{
		"journalctl": "cat <<'END'\n" + journal + "\nEND",
		"systemctl":  "echo 'StatusText=it serves; discovery-password=" + secretWord + "'",
		"kvd": `case "$1" in version) echo kvd Version: 1.2.3;; *) cat <<'END'
{"options": [{"section": "a", "key": "name", "value": "n1", "origin": "flag --name"},
 {"section": "a", "key": "data-dir", "value": "` + dir + `", "origin": "default"},
 {"section": "a", "key": "max-txn-ops", "value": "128", "origin": "default"},
 {"section": "a", "key": "proxy-leasing-prefix", "value": "` + secretWord + `", "origin": "kvd.toml:3"},
 {"section": "a", "key": "discovery-endpoints", "value": "http://u:` + secretWord + `@10.0.0.9", "origin": "kvd.toml:4"}]}
END
esac`,
	} {
		testkit.WriteProgram(t, filepath.Join(dir, name), "#!/bin/sh\n"+script+"\n")
	}
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
}

func TestSupportCollectsEverythingExceptSecrets(t *testing.T) {
	f := newFakeWithPages(t)
	newHost(t)
	var found map[string]string
	var missing string
	for range 10 { // Retry, because on a busy machine a program may miss its ten-second limit.
		found = supportOf(t, f.addr+",127.0.0.1:1")
		if missing = missingParts(found, f.addr); missing == "" {
			break
		}
	}
	if missing != "" {
		t.Error(missing)
	}
	for name, text := range found {
		if at := strings.Index(name+"\n"+text, secretWord); at >= 0 {
			t.Errorf("%s has a secret:\n%s", name, text)
		}
		if name != "CONTENTS" && !strings.Contains(found["CONTENTS"], name) {
			t.Errorf("%s is not in the table of contents", name)
		}
	}
	if strings.Contains(found["host/settings-kvd.toml.txt"], "max-txn-ops") {
		t.Error("a default is told as a setting")
	}
}

// supportOf creates a support bundle for the endpoints and returns its files.
func supportOf(t *testing.T, endpoints string) map[string]string {
	t.Helper()
	dir := t.TempDir()
	r := runInProcess(t, exchange{env: []string{"KVCTL_AUTH_JWT_TOKEN=" + secretWord}},
		[]string{"support", "-o", dir, "--config-file", "kvd.toml", "--endpoints", endpoints, "--command-timeout", "1m"})
	files, err := filepath.Glob(filepath.Join(dir, "*"))
	if r.code != 0 || err != nil || len(files) != 1 || !strings.Contains(r.out, "Saved "+files[0]) {
		t.Fatalf("%+v, %q", r, files)
	}
	if info, err := os.Stat(files[0]); err != nil || info.Mode() != 0o600 {
		t.Errorf("mode %v (%v)", info.Mode(), err)
	}
	packed := testkit.Value(os.ReadFile(files[0]))(t)
	return testkit.Unpack(t, packed)
}

// missingParts returns a line for each part that found lacks about the member at addr, the
// unreachable member and the host.
func missingParts(found map[string]string, addr string) (missing string) {
	member := "endpoints/" + strings.ReplaceAll(addr, ":", "_") + "/"
	for name, parts := range map[string][]string{
		"CONTENTS":                   {"endpoints/127.0.0.1_1 ", "@127.0.0.1:1: MISSING: connection refused", "(not available: /readyz?verbose is not served)"},
		"cluster/status.txt":         {"n1", "down", "connection refused"},
		"cluster/doctor.txt":         {"quorum"},
		"host/system.txt":            {"MemTotal", "synchronized"},
		"host/files.txt":             {"inodes free", "journalctl"},
		"host/kvd-version.txt":       {"1.2.3"},
		"host/settings-kvd.toml.txt": {`name = "n1"  # flag --name`, "proxy-leasing-prefix", "@10.0.0.9"},
		"host/units.txt":             {"it serves"},
		"host/journal.txt":           {"method=/etcdserverpb.KV/Range", "took=2s", "lease=7", "in JSON", "3s", "is twice there", "bytes"},
		member + "status.json":       {`"raft_term": 3`},
		member + "members.json":      {"10.0.1.1:2380"},
		member + "alarms.json":       {"header"},
		member + "version.json":      {"3.7.5"},
		member + "kvd-version.json":  {"1.2.3"},
		member + "health.txt":        {"well", "it is"},
		member + "livez.txt":         {"ok"},
		member + "metrics.txt":       {"up 1", "} 7"},
		member + "variables.json":    {"--name=n1", "--discovery-password", `"Term": 3`},
	} {
		for _, part := range parts {
			if !strings.Contains(found[name], part) {
				missing += fmt.Sprintf("%s has no %q:\n%s\n", name, part, found[name])
			}
		}
	}
	return missing
}

func TestSupportReportsMissingAuthentication(t *testing.T) {
	f := newFakeWithPages(t)
	f.rejects = rpctypes.ErrGRPCUserEmpty
	newHost(t)
	r := runInProcess(t, exchange{env: []string{"TERMINAL=1"}}, []string{"support", "-o", t.TempDir(), "--endpoints", f.addr, "--command-timeout", "1m"})
	if r.code != 0 || !strings.Contains(r.out, "could not be collected") || !strings.Contains(r.errs, "Hint: the cluster requires authentication; use --user") {
		t.Errorf("%+v", r)
	}
}

func TestSupportWritesIntoAPipe(t *testing.T) {
	a, _ := newFakes(t)
	newHost(t)
	t.Chdir(t.TempDir())
	r := runInProcess(t, exchange{}, []string{"support", "-o", "-", "--endpoints", a.addr, "--command-timeout", "1m"})
	if r.code != 0 || !strings.Contains(r.errs, "Saved ") {
		t.Fatalf("exit %d: %s", r.code, r.errs)
	}
	if found := testkit.Unpack(t, []byte(r.out)); !strings.Contains(found["cluster/status.txt"], "n1") {
		t.Errorf("the status is %q", found["cluster/status.txt"])
	}
	if left, _ := filepath.Glob(".*"); len(left) > 0 {
		t.Errorf("left behind: %q", left)
	}
}

func TestAnInterruptedSupportLeavesNothing(t *testing.T) {
	self := testkit.Value(os.Executable())(t)
	newHost(t)
	for _, sig := range []os.Signal{syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP} {
		mute := listenOnLoopback(t)
		cmd := exec.CommandContext(t.Context(), self, "support", "--endpoints", mute.Addr().String(), "--command-timeout", "1m")
		cmd.Dir = t.TempDir()
		cmd.Env = append(os.Environ(), asKvctl+"=1")
		var errs bytes.Buffer
		cmd.Stderr = &errs
		testkit.Must(t, cmd.Start())
		files := func() []os.DirEntry {
			all, err := os.ReadDir(cmd.Dir)
			if err != nil {
				t.Error(err)
			}
			return all
		}
		conn := testkit.Value(mute.Accept())(t) // The command is now collecting, and gets no response.
		defer conn.Close()
		if len(files()) == 0 {
			t.Error("it collects before it has made its file")
		}
		testkit.Must(t, cmd.Process.Signal(sig))
		_ = cmd.Wait() // The exit code is checked below.
		if code := cmd.ProcessState.ExitCode(); code != cli.ExitInterrupted || len(files()) > 0 {
			t.Errorf("%v: exit %d, left are %v; %s", sig, code, files(), &errs)
		}
	}
}

func TestSupportRejectsBadArgumentsBeforeCollecting(t *testing.T) {
	for args, want := range map[string]string{
		"support --outputs x":                  "unknown flag: --outputs; did you mean --output?",
		"support --endpoint=127.0.0.1:1":       "unknown flag: --endpoint; did you mean --endpoints?",
		"support --zzzzzzzzz":                  "unknown flag: --zzzzzzzzz\n",
		"support all":                          "support takes no arguments",
		"support -o /no/such/directory/report": "no such file or directory",
	} {
		if r := runInProcess(t, exchange{}, strings.Fields(args)); r.code == 0 || !strings.Contains(r.errs, want) {
			t.Errorf("%s: exit %d: %s", args, r.code, r.errs)
		}
	}
}
