package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/cmd/internal/cli"
	"kvd/internal/backup/keyhistory"
	"kvd/internal/client/browse"
	"kvd/internal/client/keys"
	"kvd/internal/testkit"
	"kvd/internal/testkit/jsonoutput"
)

// jsonRows returns the scripts for all commands. They run in order, against one member.
func jsonRows() []jsonoutput.Row {
	return slices.Concat(etcdRows(), keyRows(), caRows(), maintenanceRows())
}

// etcdRows covers the commands that print etcd's responses. TestOutputAndRequestsMatchEtcdctl checks their fields.
func etcdRows() (rows []jsonoutput.Row) {
	const lease = "$(kvctl lease grant 600 | cut -d' ' -f2)"
	const learner = "$(kvctl member list | grep unstarted | cut -d, -f1)"
	for _, c := range [][3]string{
		{"put", "a 1"},
		{"get", "a"},
		{"del", "none"},
		{"txn", "-i", `printf '\nput b 2\n\n\n' | `},
		{"watch", "a --rev=1", "first "},
		{"lock", "l", "first "},
		{"elect", "e me", "first "},
		{"lease grant", "600"},
		{"lease list"},
		{"lease timetolive", lease},
		{"lease keep-alive", lease, "first "},
		{"lease revoke", lease},
		{"alarm list"},
		{"alarm disarm"},
		{"endpoint health"},
		{"endpoint status"},
		{"endpoint hashkv"},
		{"downgrade validate", "3.6.0"},
		{"downgrade cancel"},
		{"member list"},
		{"move-leader", "one"},
		{"member update", "one --peer-urls=$(kvctl member list | cut -d, -f4 | tr -d ' ')"},
		{"member add", "two --learner --peer-urls=$UNUSED_URL"},
		{"member remove", learner},
		{"auth status"},
		{"role add", "r"},
		{"role grant-permission", "r read a"},
		{"role revoke-permission", "r a"},
		{"role list"},
		{"user add", "u", `printf 'pw\npw\n' | `},
		{"user passwd", "u", `printf 'pw\npw\n' | `},
		{"user grant-role", "u r"},
		{"user get", "u"},
		{"user revoke-role", "u r"},
		{"user list"},
		{"user delete", "u"},
		{"role delete", "r"},
	} {
		rows = append(rows, jsonoutput.Row{Command: c[0], Script: c[2] + "kvctl -w json " + c[0] + " " + c[1], Schema: asEtcdctl})
	}
	const role = "etcd's `AuthRoleGetResponse`, with `limits` and `usage` if the role has limits; their entries are as in `top --users`"
	return append(rows, []jsonoutput.Row{
		{Command: "member promote", Script: "kvctl -w json member promote one", Schema: asEtcdctl, Status: 1, Fails: "learner"},
		{Command: "downgrade enable", Script: "kvctl -w json downgrade enable 3.0.0", Schema: asEtcdctl, Status: 1, Fails: "version"},
		{Command: "role limit", Script: "kvctl role add app >&2; kvctl -w json role limit app watches=5", Schema: role},
		{Command: "role get", Script: "kvctl -w json role get app", Schema: role},
		{
			Command: "user get --detail", Schema: "one `AuthRoleGetResponse` per line",
			Script: "kvctl user add v:pw >&2; kvctl user grant-role v app >&2; echo pw | kvctl -w json --user=v user get v --detail",
		},
	}...)
}

const asEtcdctl = "etcd's response, exactly as etcdctl prints it"

func keyRows() []jsonoutput.Row {
	const perLine = "One per line"
	const backup = "--backup=file://$PWD/backup"
	return []jsonoutput.Row{
		{Command: "ls", Script: "kvctl -w json ls", Schema: browse.Entry{}, Note: perLine},
		{Command: "find", Script: "kvctl -w json find a", Schema: foundKey{}, Note: perLine},
		{Command: "locks", Script: "kvctl -w json locks", Schema: locksView{}},
		{
			Command: "history", Script: "kvctl -w json history a", Schema: versionView(&mvccpb.Event{Kv: &mvccpb.KeyValue{}}, 0).object,
			Note: perLine + ". `change` is `created`, `changed` or `deleted`. The value of a deletion is `null`",
		},
		{
			Command: "history --backup", Schema: pastVersionView("", keyhistory.Line{}).object,
			Script: "until kvctl get a --raw " + backup + " >&2; do sleep 0.1; done; kvctl -w json history a " + backup,
			Note:   perLine + ". A line whose `change` is `gap` describes a time for which changes may be missing",
		},
		{Command: "export", Script: "kvctl -w json export a", Schema: "the [export format](export-format.md)"},
		{Command: "import", Script: "kvctl export a | kvctl -w json import - --dest-prefix=copy", Schema: keys.ImportResult{}},
		{
			Command: "diff", Script: "kvctl -w json diff a b", Schema: keys.Difference{}, Status: 1,
			Note: perLine + ". `change` is `added`, `removed` or `changed`",
		},
		{Command: "edit", Script: "EDITOR=true kvctl -w json edit a", Schema: editOutput{}},
		{Command: "top", Script: "kvctl -w json top --time=0", Schema: topView{&keys.Stats{}}.json(false)},
		{Command: "top --users", Script: "kvctl -w json top --users --time=0", Schema: usageView{}.json(false)},
		{
			Command: "make-mirror", Script: "kvctl -w json make-mirror", Schema: int64(0), Status: cli.ExitBadArgs, Fails: "destination",
			Note: "The changes so far, every 30 seconds",
		},
	}
}

func caRows() []jsonoutput.Row {
	const issued = "`endpoints` is set with `--for`, `--renewable` and `--export`"
	const token = "Only `invite` prints `token`. Each joiner is `NAME=PEER-URL`"
	const rotation = "`step` is `idle`, `adopting`, `introducing` or `replacing`. `started` means that this command created new keys. " +
		"`awaits_clients` means that only the client ports still trust the old CA. `description` is for people"
	return []jsonoutput.Row{
		{Command: "client-certificate", Script: "kvctl -w json client-certificate web --dir=web", Schema: issuedOutput{}, Note: issued},
		{
			Command: "client-certificate", Script: "kvctl -w json client-certificate app --renewable --dir=app",
			Schema: issuedOutput{}, Note: issued,
		},
		{Command: "client-certificate --renew", Script: "kvctl -w json client-certificate --renew --dir=app", Schema: renewalOutput{}},
		{
			Command: "cluster certificates", Script: "kvctl -w json cluster certificates", Schema: []listedCertificate{},
			Note: "See [the list of certificates](../guides/built-in-ca.md#the-list-of-certificates)",
		},
		{
			Command: "cluster certificates --export", Script: "kvctl -w json cluster certificates --export=exported",
			Schema: issuedOutput{}, Note: issued,
		},
		{Command: "cluster revoke", Script: "kvctl -w json cluster revoke web", Schema: revokeOutput{}},
		{
			Command: "cluster authority", Script: "kvctl -w json cluster authority", Schema: policyOutput{},
			Note: "`signers` is `one` or `several`",
		},
		{Command: "cluster invite", Script: "kvctl -w json cluster invite", Schema: joinTokenOutput{}, Note: token},
		{Command: "cluster invitations", Script: "kvctl -w json cluster invitations", Schema: []joinTokenOutput{}},
		{
			Command: "cluster uninvite", Script: "kvctl -w json cluster uninvite $(kvctl cluster invitations | sed 's/,.*//;1!d')",
			Schema: joinTokenOutput{}, Note: token,
		},
		{Command: "cluster certify", Script: "kvctl -w json cluster certify --ca-cert=$PARENT_CA", Schema: struct{}{}},
		{Command: "cluster rotate", Script: "kvctl -w json cluster rotate --status", Schema: rotationOutput{}, Note: rotation},
		{Command: "cluster rotate", Script: "kvctl -w json cluster rotate --finish --yes", Schema: rotationOutput{}, Note: rotation},
		{Command: "ui", Script: "kvctl -w json ui", Schema: uiLink{}},
	}
}

func maintenanceRows() []jsonoutput.Row {
	const report = "see the [kvctl reference](kvctl.md)"
	const asKvd = "as the [command of kvd](#json-output-of-kvd)"
	const rejected = jsonoutput.Rejected
	return []jsonoutput.Row{
		{Command: "status", Script: "kvctl -w json status", Schema: report},
		{Command: "doctor", Script: "kvctl -w json doctor; [ $? -le 1 ]", Schema: report}, // The host may have a problem.
		{Command: "support", Script: "PATH=$PWD kvctl -w json support --config-file=kvd.toml", Schema: supportOutput{}},
		{Command: "cluster raise-version", Script: "kvctl -w json cluster raise-version", Schema: raiseOutput{}},
		{
			Command: "member may-stop", Script: "kvctl -w json member may-stop --skip-check", Schema: mayStopOutput{},
			Note: "Also printed with exit code 1. `reason` is then `lock`, `quorum`, `alarm`, `check`, `systemd` or `stop`",
		},
		{Command: "member may-stop --release", Script: "kvctl -w json member may-stop --release", Schema: struct{}{}},
		{
			Command: "cluster restart", Script: "kvctl -w json cluster restart --timeout=0", Schema: struct{}{},
			Status: cli.ExitBadArgs, Fails: "--timeout",
		},
		{Command: "compaction", Script: "ETCDCTL_WRITE_OUT=json kvctl compaction current", Schema: compactionOutput{}},
		{Command: "defrag", Script: "kvctl -w json defrag", Schema: defragOutput{}, Note: "One line for each endpoint that has succeeded"},
		{Command: "snapshot save", Script: "kvctl -w json snapshot save s.db", Schema: snapshotOutput{}},
		{Command: "snapshot status", Script: "kvctl -w json snapshot status s.db", Schema: asKvd},
		{Command: "snapshot restore", Script: "kvctl -w json snapshot restore s.db --data-dir=restored", Schema: asKvd},
		{Command: "auth disable", Script: "kvctl -w json auth disable", Schema: struct{}{}},
		{Command: "check datascale", Script: "kvctl -w json check datascale --auto-compact", Schema: scaleOutput{}},
		{
			Command: "check perf", Script: "kvctl -w json check perf --load=none", Schema: perfOutput{}, // A real run takes a minute.
			Status: cli.ExitBadFeature, Fails: "unknown load",
		},
		{Command: "auth enable", Script: "kvctl -w json auth enable", Schema: struct{}{}},
		{Command: "version", Script: "KVCTL_WRITE_OUT=json kvctl version", Schema: cli.Version{}},
		{Command: "options", Script: "kvctl -w json options", Schema: rejected},
		{Command: "gen-man", Script: "mkdir man && kvctl gen-man man -w json", Schema: struct{}{}},
		{Command: "completion", Script: "kvctl -w json completion bash", Schema: rejected},
	}
}

func TestEveryCommandPrintsJSONOrAnError(t *testing.T) {
	jsonoutput.Cover(t, jsonRows(), commands(newRootCommand(&program{}, "")))
	testkit.Slow(t)
	t.Parallel()
	dir := testkit.Value(os.MkdirTemp("", "json"))(t) //nolint:usetesting // The path of a socket must be short.
	t.Cleanup(func() { os.RemoveAll(dir) })
	kvd := filepath.Join(dir, "kvd")
	testkit.Output(t, "go", "build", "-tags=invariants", "-ldflags=-s -w", "-o", kvd, "../kvd") // with the same tags as "make test"
	script := fmt.Sprintf("#!/bin/sh\n%s=1 exec %s \"$@\"\n", asKvctl, testkit.Value(os.Executable())(t))
	testkit.WriteProgram(t, filepath.Join(dir, "kvctl"), script)
	environ := []string{"PATH=" + dir + ":" + os.Getenv("PATH"), "HOME=" + dir, "KVD_CONFIG_FILE=" + dir + "/kvd.toml"}
	createCluster(t, kvd, dir, environ)
	jsonoutput.Run(t, jsonRows(), dir, append(environ,
		"KVCTL_ENDPOINTS=unix://"+dir+"/s", "KVCTL_COMMAND_TIMEOUT=1m", "KVCTL_DIAL_TIMEOUT=1m",
		"UNUSED_URL=https://"+testkit.FreeAddress(t), "PARENT_CA="+dir+"/web/ca.crt"))
}

// createCluster runs a member with the built-in CA and a backup until the test ends.
func createCluster(t *testing.T, kvd, dir string, environ []string) {
	t.Helper()
	config := fmt.Sprintf(`data-dir = "%s/data"
local-socket = "%[1]s/s"
backup = "file://%[1]s/backup"
system-users = ["%d=root"]
bcrypt-cost = 4
unsafe-no-fsync = true
`, dir, os.Getuid())
	testkit.Must(t, os.WriteFile(filepath.Join(dir, "kvd.toml"), []byte(config), 0o600))
	testkit.Must(t, os.Mkdir(filepath.Join(dir, "backup"), 0o700))
	flags := fmt.Sprintf("--name=one --address=127.0.0.1 --peer-port=%s --client-port=%s", testkit.FreePort(t), testkit.FreePort(t))
	create := func() {
		cmd := exec.CommandContext(t.Context(), kvd,
			append(strings.Fields("cluster create --no-start --yes "+flags), "--config-file="+dir+"/kvd.toml")...)
		cmd.Env = environ
		if output, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v: %s", err, output)
		}
	}
	create()
	var log testkit.Log
	member := exec.CommandContext(t.Context(), kvd)
	member.Env, member.Stderr = environ, &log
	testkit.Must(t, member.Start())
	t.Cleanup(func() { _ = member.Wait() }) // The context has killed it.
	testkit.Must(t, awaitOutput(&log, "ready to serve client requests"))
	create()
}

func TestProgressOfAWatchIsNotTextAmongJSON(t *testing.T) {
	a, _ := newFakes(t)
	args := strings.Fields("watch a --progress-notify -w json --endpoints " + a.addr)
	theirs, ours := runWith([]string{"NAME=etcdctl"}, "", args), runWith(nil, "", args)
	if !strings.Contains(theirs.out, "progress notify") || strings.Contains(ours.out, "progress notify") {
		t.Errorf("as etcdctl: %+v\nas kvctl: %+v", theirs, ours)
	}
}

func TestRefusalToStopHasAReasonInJSON(t *testing.T) {
	code, output, _ := atMember(t, 200, `{"name":"one","wait":{"reason":"quorum","detail":"two"}}`, "member", "may-stop", "-w", "json")
	if want := `{"member":"one","may_stop":false,"lock_seconds":0,"reason":"quorum"}`; code != cli.ExitError || !strings.HasPrefix(output, want) {
		t.Errorf("exit code %d: %s", code, output)
	}
}
