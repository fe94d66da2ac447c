package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/config"
	"kvd/internal/testkit"
	"kvd/internal/testkit/jsonoutput"
)

// jsonRows returns the scripts for all commands. They run in order. The first restore creates the files for the others.
func jsonRows() []jsonoutput.Row {
	const rejected = jsonoutput.Rejected
	const restored = "`moment` is the value for `--at`, if the source is a continuous backup"
	const internal = "for kvctl and the web UI only"
	rows := []jsonoutput.Row{
		{Command: "restore", Script: "kvd restore $BACKUP --data-dir=d -w json", Schema: restoredOutput{}, Note: restored},
		{Command: "restore --preview", Script: "kvd restore $BACKUP --preview --endpoints=$MEMBER -w json", Schema: previewResult{}},
		{Command: "restore --into", Script: "kvd restore $BACKUP --into=$MEMBER --prefix=a --yes -w json", Schema: keysOutput{}},
		{Command: "backup list", Script: "kvd backup list $FIXTURE -w json", Schema: listOutput{}},
		{Command: "backup verify", Script: "kvd backup verify $FIXTURE -w json", Schema: verifyOutput{}},
		{Command: "backup history", Script: "printf a | kvd backup history $BACKUP -w json", Schema: internal},
		{Command: "backup serve", Script: "kvd backup serve $BACKUP -w json", Schema: internal, Status: 1, Fails: "not a socket"},
		{
			Command: "backup run", Schema: struct{}{}, Note: "Printed when the command is stopped",
			Script: `mkdir own; kvd backup run file://$PWD/own --endpoints=$MEMBER -w json &
				until kvd backup list file://$PWD/own >&2 || ! kill -0 $!; do sleep 0.1; done; kill $!; wait $!`,
		},
		{Command: "check", Script: "kvd check --data-dir=d -w json", Schema: offline.Report{}},
		{Command: "hashkv", Script: "kvd hashkv d/member/snap/db -w json", Schema: offline.HashKV{}},
		{Command: "snapshot status", Script: "kvd -w json snapshot status d/member/snap/db", Schema: offline.Status{}},
		{
			Command: "snapshot restore", Script: "kvd snapshot restore d/member/snap/db --skip-hash-check --data-dir=e -w json",
			Schema: restoredOutput{}, Note: restored,
		},
		{Command: "wal dump", Script: "kvd wal dump --data-dir=d --all -w json", Schema: offline.Line{}, Note: "One per line"},
		{Command: "defrag", Script: "kvd defrag --data-dir=d -w json", Schema: offline.Defragmented{}},
		{Command: "migrate", Script: "kvd migrate --data-dir=d --target-version=3.7 -w json", Schema: migrateOutput{}},
		{Command: "config check", Script: "kvd config check -w json --data-dir=d", Schema: config.CheckReport{}},
		{Command: "config check", Script: "kvd config check --json --none", Schema: config.CheckReport{}, Status: config.ExitStatus},
		{
			Command: "config check --unit", Script: "kvd config check --unit -w json", Schema: rejected,
			Status: config.ExitStatus, Fails: "cannot be combined",
		},
		{
			Command: "config explain", Script: "kvd config explain --write-out=json -wal-dir w", Schema: config.Explanation{},
			Note: "With exit code 78, the output is that of `config check`",
		},
		{Command: "version", Script: "kvd version -w json", Schema: cli.Version{}},
		{Command: "completion", Script: "kvd completion bash -w json", Schema: rejected, Status: 1, Fails: "unknown"},
	}
	for _, command := range []string{
		"cluster create", "cluster join", "cluster recover", "cluster reset", "member rejoin", "takeover",
		"gateway", "gateway start", "import-config", "systemd", "gen-man", "help",
	} {
		// The unknown flag keeps the command from changing this host if it ever accepts the format.
		rows = append(rows, jsonoutput.Row{Command: command, Script: "kvd " + command + " -w json --unknown", Schema: rejected})
	}
	return rows
}

func TestEveryCommandPrintsJSONOrAnError(t *testing.T) {
	var commands []string
	eachSubcommand(newRootCommand(newTool(nil, nil)), func(_ *cobra.Command, line []string) {
		commands = append(commands, strings.ReplaceAll(strings.Join(line, " "), " none", ""))
	})
	jsonoutput.Cover(t, jsonRows(), commands)
	t.Parallel()
	m := startBackedUp(t)
	m.do(clientv3.OpPut("a", "1"))
	m.awaitUpload("")
	fixture := t.TempDir()
	testkit.Must(t, os.CopyFS(fixture, os.DirFS("../../internal/backup/testdata/1.4.0/plain/backup")))
	jsonoutput.Run(t, jsonRows(), t.TempDir(), []string{
		"PATH=" + filepath.Dir(kvdProgram(t)) + ":" + os.Getenv("PATH"), "KVD_CONFIG_FILE=/dev/null",
		"BACKUP=" + m.target, "MEMBER=" + m.endpoint, "FIXTURE=file://" + fixture,
	})
}
