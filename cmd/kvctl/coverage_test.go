package main

import (
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/txnsyntax"
	"kvd/internal/testkit"
)

// notCompared lists the commands, or prefixes of commands, that TestKvctlMatchesEtcdctlAgainstBothServers omits.
var notCompared = map[string]string{
	"status": "kvctl's own", "doctor": "kvctl's own", "ui": "kvctl's own", "top": "kvctl's own", "support": "kvctl's own",
	"ls": "kvctl's own", "find": "kvctl's own", "history": "kvctl's own", "edit": "kvctl's own", "locks": "kvctl's own",
	"export": "kvctl's own", "import": "kvctl's own", "diff": "kvctl's own",
	"cluster invite": "kvctl's own", "cluster invitations": "kvctl's own", "cluster uninvite": "kvctl's own",
	"cluster certificates": "kvctl's own", "cluster rotate": "kvctl's own", "cluster revoke": "kvctl's own", "cluster certify": "kvctl's own",
	"cluster authority": "kvctl's own", "client-certificate": "kvctl's own", "role limit": "kvctl's own",
	"cluster restart": "kvctl's own", "cluster raise-version": "kvctl's own", "member may-stop": "kvctl's own",
	"snapshot restore": "etcdctl 3.5 had it", "snapshot status": "etcdctl 3.5 had it",
	"options": "its words are kvctl's", "version": "its words are kvctl's",
	"lease grant -w protobuf":      "etcdctl writes the header alone",
	"lease revoke -w protobuf":     "etcdctl writes the header alone",
	"lease list -w protobuf":       "etcdctl writes the header alone",
	"lease timetolive -w protobuf": "etcdctl writes the header alone",
	"lease keep-alive -w protobuf": "etcdctl writes the header alone",
	"member promote -w fields":     "what succeeds cannot be printed; etcdctl has promoted by then",
	"member promote -w table":      "what succeeds cannot be printed; etcdctl has promoted by then",
}

func TestEveryCommandIsComparedInEveryFormat(t *testing.T) {
	compared := map[string]bool{}
	for _, script := range compatScripts() {
		for _, s := range script {
			for _, line := range s.lines() {
				compared[commandIn(t, line)] = true
			}
		}
	}
	for _, command := range commands(newRootCommand(&program{}, "")) {
		for _, format := range cli.Formats() {
			one := command + " -w " + format
			left := notCompared[command] != "" || notCompared[one] != ""
			if compared[one] == left {
				t.Errorf("%s: compared: %v, left out: %v", one, compared[one], left)
			}
		}
	}
}

// commands returns the full names of all runnable commands, such as "lease grant".
func commands(c *cobra.Command) (names []string) {
	if !c.HasSubCommands() {
		_, name, _ := strings.Cut(c.CommandPath(), " ")
		return []string{name}
	}
	for _, sub := range c.Commands() {
		names = append(names, commands(sub)...)
	}
	return names
}

// commandIn returns the command and output format of a line.
func commandIn(t *testing.T, line string) string {
	t.Helper()
	words := testkit.Value(txnsyntax.SplitWords(line))(t)
	cmd, rest, err := newRootCommand(&program{}, "").Find(words)
	if err != nil || !cmd.HasParent() {
		return ""
	}
	_, name, _ := strings.Cut(cmd.CommandPath(), " ")
	if i := slices.Index(rest, "-w"); i >= 0 {
		return name + " -w " + rest[i+1]
	}
	return name + " -w simple"
}
