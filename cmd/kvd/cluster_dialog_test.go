package main

import (
	"fmt"
	"io"
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"kvd/internal/pki"
	"kvd/internal/pki/adminclient"
	"kvd/internal/provision"
	"kvd/internal/testkit"
)

const question = "? ["

func lastLine(output string) string {
	lines := strings.Split(strings.TrimSpace(output), "\n")
	return strings.TrimSpace(lines[len(lines)-1])
}

func TestSettingUpThreeHostsNeverPrompts(t *testing.T) {
	t.Parallel() // This test spends most of its time waiting.
	one, two, three := newServiceHost(t, "one"), newServiceHost(t, "two"), newServiceHost(t, "three")
	output := wantExit(t, withTerminalInput(t, one.operatorCommand(t, "create"), ""), 0,
		`To undo this, run "kvd cluster reset --config-file=`+one.file+`"`, "Keep a copy",
		"The cluster has 1 member, TLS, authentication on; it tolerates no failure.")
	token := tokenWord.FindString(output)
	if strings.Contains(output, question) || strings.Count(output, "kvd cluster join") != 1 || lastLine(output) != "echo "+token+" | kvd cluster join -" {
		t.Errorf("the output is\n%s", output)
	}

	two.address = "" // The route to the first host determines the address.
	output = wantExit(t, withTerminalInput(t, two.operatorCommand(t, "join", token), ""), 0, isMember, "kvctl member remove ",
		"The cluster has 2 members, TLS, authentication on; it tolerates no failure.", "one more host")
	piped := three.operatorCommand(t, "join", "-")
	piped.Stdin = strings.NewReader("On the next host:\n\n  " + adminclient.JoinCommand(token) + "\n")
	output += wantExit(t, piped, 0, "The cluster has 3 members, TLS, authentication on; it tolerates 1 failure.", "kvctl client-certificate NAME")
	if strings.Contains(output, question) || strings.Contains(output, "Warning") || strings.Contains(output, "Could not check") || strings.Contains(output, "etcdserver") {
		t.Errorf("the output is\n%s", output)
	}
	for _, h := range []*testHost{one, two, three} {
		if text := h.configText(t); strings.Count(text, `auto-compaction-retention = "1h"`) != 1 {
			t.Errorf("%s has\n%s", h.name, text)
		}
	}

	// The token is used up, and the command reports that before it prompts.
	four := newServiceHost(t, "four")
	if output := wantExit(t, withTerminalInput(t, four.operatorCommand(t, "join", token, "--ask"), "y\n"), 1, "used up"); strings.Contains(output, question) || four.has(".")() {
		t.Errorf("the output is\n%s", output)
	}

	two.service(t, "stop")
	wantExit(t, three.operatorCommand(t, "join", token), 0, "this host cannot reach two at https://127.0.0.1:"+two.peerPort, "ufw allow "+two.peerPort+"/tcp",
		"3 members (1 unreachable from this host), TLS, authentication on; it tolerates no failure.", "Next: kvctl doctor")
	wantExit(t, three.operatorCommand(t, "reset", "--yes"), 78, "kvctl member remove ")
}

func TestCompactionIsEnabledByDefaultAndInherited(t *testing.T) {
	t.Parallel()
	one, two := newServiceHost(t, "one"), newTestHost(t, "two")
	wantExit(t, one.operatorCommand(t, "create"), 0)
	testkit.Contains(t, one.configText(t), provision.RetentionOption+` = "1h"`)
	for _, own := range []string{provision.RetentionOption + " = \"0\"\n", "auto-compaction-mode = \"revision\"\n"} {
		h := newTestHost(t, "own")
		h.addConfig(t, own)
		h.mustRunCluster(t, startManually, "create")
		if text := testkit.Read(t, h.clusterFile()); strings.Contains(text, provision.RetentionOption) {
			t.Errorf("beside %s the command has written\n%s", own, text)
		}
	}
	one.addConfig(t, provision.RetentionOption+" = \"5m\"\n")
	one.service(t, "restart")
	two.mustRunCluster(t, startManually, "join", one.token(t))
	if text := two.configText(t); !strings.Contains(text, provision.RetentionOption+` = "5m"`) {
		t.Errorf("two has\n%s", text)
	}

	told := newTestHost(t, "told")
	wantExit(t, told.clusterCommand(t, "create", "--"+provision.RetentionOption+"=long"), 78, "such as 1h")
	told.mustRunCluster(t, provision.RetentionOption+` = "0"`, "create", "--"+provision.RetentionOption+"=0")
}

func TestResetUndoesCreateAndDeletesNothing(t *testing.T) {
	t.Parallel()
	h := newServiceHost(t, "one")
	before := testkit.Read(t, h.file)
	wantExit(t, h.operatorCommand(t, "create", "--ask"), 1, "use --yes in scripts")
	wantExit(t, h.operatorCommand(t, "reset"), 0, "nothing to undo")
	asked := h.operatorCommand(t, "create", "--ask", "--"+provision.RetentionOption+"=1h")
	asked.Stdin = strings.NewReader("y\n")
	wantExit(t, asked, 0)
	testkit.Value(h.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	const own = "max-learners = 2\n"
	h.addConfig(t, own)

	wantExit(t, withTerminalInput(t, h.operatorCommand(t, "reset"), "\n"), 1, "with 1 key,", "canceled")
	h.wantGreeting(t)
	wantExit(t, h.operatorCommand(t, "reset", "--yes"), 0, "This host is no longer in a cluster.")
	if text := h.configText(t); text != before+own {
		t.Errorf("the configuration is\n%s", text)
	}
	for _, pattern := range []string{"member.bad-*Z/snap/db", "member.bad-*-tls/member.key", "member.bad-*-authority/keys"} {
		if found, _ := filepath.Glob(filepath.Join(h.data(), pattern)); len(found) != 1 {
			t.Errorf("%s is not there: %q", pattern, h.files(t))
		}
	}
	wantExit(t, h.operatorCommand(t, "create"), 0, "first member of a new cluster")
	if got, err := h.client(t).Get(boundedContext(t), "greeting"); err != nil || got.Count != 0 {
		t.Errorf("the new cluster has %v, %v", got, err)
	}

	h.service(t, "stop")
	logs := testkit.Value(filepath.Glob(filepath.Join(h.data(), "member", "wal", "*.wal")))(t)
	testkit.Must(t, os.WriteFile(logs[0], []byte("what a bad disk has left"), 0o600))
	wantExit(t, h.operatorCommand(t, "create"), 78, "kvd cluster reset")
	wantExit(t, h.operatorCommand(t, "reset", "--yes"), 0, "move the member's data aside")
	if h.has("member")() {
		t.Error("damaged data stays")
	}
}

func TestSingleMemberHostJoinsAfterOnePrompt(t *testing.T) {
	t.Parallel()
	_, token := createCluster(t)
	two := newServiceHost(t, "two")
	wantExit(t, two.operatorCommand(t, "create"), 0)
	testkit.Value(two.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	wantExit(t, withTerminalInput(t, two.operatorCommand(t, "join", token, "--yes"), ""), 78, "that was bootstrapped on this host", "kvd cluster reset")
	wantExit(t, withTerminalInput(t, two.operatorCommand(t, "join", token), "n\n"), 1, "with 1 key,", "canceled")
	two.wantGreeting(t)
	output := wantExit(t, withTerminalInput(t, two.operatorCommand(t, "join", token), "y\n"), 0, isMember, "The cluster has 2 members")
	if got, err := two.client(t).Get(boundedContext(t), "greeting"); err != nil || got.Count != 0 || strings.Count(output, question) != 1 {
		t.Errorf("got %v, %v, and the output\n%s", got, err, output)
	}
}

func TestJoinLeavesPeerPortToStartingMember(t *testing.T) {
	t.Parallel()
	_, token := createCluster(t)
	two := newTestHost(t, "two")
	two.mustRunCluster(t, startManually, "join", token)
	// a member without a local socket yet
	starting, err := net.Listen("tcp", net.JoinHostPort(two.address, two.peerPort))
	testkit.Must(t, err)
	defer starting.Close()
	two.mustRunCluster(t, startManually, "join", token)
}

func TestJoinErrorNamesUnreachableAddressAndPort(t *testing.T) {
	t.Parallel()
	closed := testkit.FreeAddress(t)
	_, port, _ := net.SplitHostPort(closed)
	h := newTestHost(t, "two")
	cmd := h.clusterCommand(t, "join")
	cmd.Env = append(cmd.Env, provision.TokenVariable+"="+pki.Token{Addresses: []string{closed}}.String())
	wantExit(t, cmd, 1, "this host cannot reach the cluster", "check that kvd is running on 127.0.0.1", "ufw allow "+port+"/tcp")
}

func TestJoinPromptsAtTheTerminalIfTheTokenIsPiped(t *testing.T) {
	t.Parallel()
	_, token := createCluster(t)
	keyboard, terminal := testkit.Terminal(t, 0)
	testkit.Value(keyboard.WriteString("y\n"))(t)
	cmd := newTestHost(t, "two").clusterCommand(t, "join", "-", "--ask")
	cmd.Args = append(cmd.Args, "--yes=false")
	var errs strings.Builder
	cmd.Stdin, cmd.Stdout, cmd.Stderr = strings.NewReader(token), terminal, &errs
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: true, Ctty: 1}
	testkit.Must(t, cmd.Start())
	terminal.Close()
	shown, _ := io.ReadAll(keyboard) // It fails once the command has exited.
	if err := cmd.Wait(); err != nil {
		t.Fatalf("%v: %s%s", err, shown, &errs)
	}
	testkit.Contains(t, string(shown), question, startManually)
}

func TestJoinReadsTokenFromPrivateSources(t *testing.T) {
	word := pki.Token{Addresses: []string{"10.0.0.1:2380"}}.String()
	file := filepath.Join(t.TempDir(), "token")
	testkit.Must(t, os.WriteFile(file, []byte("  kvd cluster join "+word+"\r\n"), 0o600))
	for _, c := range []struct {
		args                      []string
		file, in, variable, fault string
	}{
		{args: []string{word}, variable: "passed over"},
		{args: []string{"-"}, in: word},
		{file: file},
		{variable: word},
		{args: []string{"-"}, in: "\ufeff" + word + "\r\n"},
		{args: []string{"-"}, in: "\xff\xfe" + strings.Join(strings.Split(word, ""), "\x00") + "\x00"},
		{args: []string{"-"}, in: `"` + word + `"`},
		{args: []string{"-"}, in: "“" + word + "”"},
		{args: []string{"-"}, in: provision.TokenVariable + "=" + word},
		{args: []string{"-"}, in: "export " + provision.TokenVariable + "='" + word + "'\n"},
		{args: []string{"-"}, in: "f\xfcr " + word},
		{fault: "a join token is required"},
		{args: []string{"-"}, in: "yes\n", fault: "standard input contains no join token"},
		{args: []string{"-"}, in: word[:len(word)-3], fault: "incomplete or damaged"},
		{args: []string{word}, file: file, fault: "cannot be combined"},
		{file: file + "x", fault: "no such file"},
		{file: "/dev/zero", fault: "/dev/zero contains no join token"},
	} {
		t.Setenv(provision.TokenVariable, c.variable)
		token, err := readToken(c.args, c.file, strings.NewReader(c.in))
		if c.fault == "" && (err != nil || token.String() != word) || !strings.Contains(fmt.Sprint(err), c.fault) {
			t.Errorf("%+v: %v", c, err)
		}
	}
}

// Each command runs in its own network namespace, with the addresses and routes that the test sets.
func TestCreateUsesAddressOfDefaultRoute(t *testing.T) {
	t.Parallel()
	const two = `ip link add docker0 type veth peer name eth0; ip link set docker0 up; ip link set eth0 up
ip address add 172.17.0.1/16 dev docker0; ip address add 10.0.0.5/24 dev eth0; ip address add 10.0.0.6/24 dev eth0; `
	inNetwork := func(network string, args ...string) *process {
		cmd := command(t, nil, append([]string{"cluster", "create", "--name=one", "--config-file=" + newTestHost(t, "one").file}, args...)...)
		inShell(cmd, `{ ip link set lo up; `+network+`} || exit 77; exec "$@"`)
		cmd.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNET}
		return launch(t, cmd)
	}
	probe := command(t, nil, "version")
	probe.SysProcAttr = &syscall.SysProcAttr{Unshareflags: syscall.CLONE_NEWNET}
	if probe.Run() != nil || inNetwork(two, "--help").status(t) != 0 {
		t.Skip("the test needs root, ip and network namespaces")
	}
	for _, c := range []struct {
		network, flag string
		status        int
		want          string
	}{
		{two + "ip route add default via 10.0.0.1; ", "--no-start", 0, "the routing table selected 10.0.0.5."},
		{two, "--no-start", 78, "this host has several addresses ("},
		{"", "--no-start", 78, "this host has no address that other hosts can reach"},
		{two, "--address=10.0.0.9", 78, "10.0.0.9 is not an address of this host: this host has "},
	} {
		inNetwork(c.network, c.flag).wantStatus(t, c.status, c.want)
	}
}

func TestPermissionErrorSuggestsRoot(t *testing.T) {
	t.Parallel()
	h := newTestHost(t, "one")
	testkit.Must(t, os.Chmod(h.file, 0))
	cmd := h.clusterCommand(t, "create")
	if os.Geteuid() == 0 {
		cmd.Dir, cmd.SysProcAttr = "/", &syscall.SysProcAttr{Credential: &syscall.Credential{Uid: 65534, Gid: 65534}}
	}
	wantExit(t, cmd, 78, "permission denied: run the command as root")
}

func TestNoStartReportsMissingLocalSocket(t *testing.T) {
	t.Parallel()
	const hint = "local-socket to a path"
	h := newTestHost(t, "one")
	if output := h.mustRunCluster(t, startManually, "create"); strings.Contains(output, hint) {
		t.Errorf("local-socket is set, and the command says:\n%s", output)
	}
	without := strings.Replace(testkit.Read(t, h.file), "local-socket =", "# local-socket =", 1)
	testkit.Must(t, os.WriteFile(h.file, []byte(without), 0o600))
	h.mustRunCluster(t, hint, "create")
}
