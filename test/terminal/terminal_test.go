package terminal

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"kvd/test/oracle"
)

// member starts a kvd with nothing in it.
func member(t *testing.T) (*oracle.Member, oracle.Binary) {
	t.Helper()
	return oracle.Start(t, oracle.Kvd(t), oracle.Options{}), oracle.Kvctl(t)
}

func TestPasswordsAreNotEchoed(t *testing.T) {
	t.Parallel()
	m, kvctl := member(t)
	s := open(t, kvctl, 80, "user", "add", "alice", "--endpoints", m.ClientURL)
	s.expect("Password of alice: ")
	s.hidden()
	s.typed("geheim\n")
	s.expect("Type password of alice again for confirmation: ")
	s.hidden()
	s.typed("geheim\n")
	text := s.mustEnd()
	if !strings.Contains(text, "User alice created\r\n") || strings.Contains(text, "geheim") {
		t.Errorf("on the screen:\n%q", text)
	}
	if !s.echoes() {
		t.Error("the terminal does not show any more what is typed")
	}

	// Two different ones are not taken.
	s = open(t, kvctl, 80, "user", "passwd", "alice", "--endpoints", m.ClientURL)
	s.expect("Password of alice: ")
	s.hidden()
	s.typed("one\n")
	s.expect("again")
	s.hidden()
	s.typed("two\n")
	if code, text := s.end(); code != 128 || !strings.Contains(text, "given passwords are different") {
		t.Errorf("exit code %d:\n%q", code, text)
	}
}

func TestUserPasswordIsPromptedFor(t *testing.T) {
	t.Parallel()
	m, kvctl := member(t)
	for _, line := range []string{"user add root:geheim", "auth enable"} {
		kvctl.MustRun(t, append(strings.Fields(line), "--dial-timeout=50s", "--command-timeout=50s", "--endpoints", m.ClientURL)...)
	}
	s := open(t, kvctl, 80, "--user", "root", "put", "a", "b", "--endpoints", m.ClientURL)
	s.expect("Password: ")
	s.hidden()
	s.typed("geheim\n")
	if text := s.mustEnd(); !strings.Contains(text, "OK\r\n") || strings.Contains(text, "geheim") {
		t.Errorf("on the screen:\n%q", text)
	}
	s = open(t, kvctl, 80, "--user", "root", "put", "a", "b", "--endpoints", m.ClientURL)
	s.expect("Password: ")
	s.hidden()
	s.typed("falsch\n")
	if code, text := s.end(); code == 0 || !strings.Contains(text, "Hint: check the user name and password") {
		t.Errorf("exit code %d:\n%q", code, text)
	}
	// Both ends of a pipe ask on the terminal, one after the other.
	script := `"$0" --user root export a | "$0" --user root import - --dest-prefix copy/`
	s = open(t, oracle.Binary{Path: "/bin/sh"}, 80, "-c", "export KVCTL_ENDPOINTS="+m.ClientURL+"; "+script, kvctl.Path)
	for range 2 {
		s.expect("Password: ")
		s.hidden()
		s.typed("geheim\n")
	}
	if text := s.mustEnd(); !strings.Contains(text, "1 created") || strings.Contains(text, "geheim") {
		t.Errorf("on the screen:\n%q", text)
	}
	// A client without credentials gets instructions.
	s = open(t, kvctl, 80, "get", "a", "--endpoints", m.ClientURL)
	if code, text := s.end(); code == 0 || !strings.Contains(text, "use --user") {
		t.Errorf("exit code %d:\n%q", code, text)
	}
}

func TestAPipedPasswordIsToldFromData(t *testing.T) {
	t.Parallel()
	m, kvctl := member(t)
	const password = "Z2VoZWk=" // This is also a line of a .env file.
	for _, line := range []string{"user add root:" + password, "auth enable"} {
		kvctl.MustRun(t, append(strings.Fields(line), "--dial-timeout=50s", "--command-timeout=50s", "--endpoints", m.ClientURL)...)
	}
	for _, c := range []struct {
		input, command string
		prompts        bool
		code           int
		want           string
	}{
		{password + `\n\nput a 1\n\n\n`, "txn", false, 0, "SUCCESS"},
		{password + `\n{"key":"b","value":"2"}`, "import -", false, 0, "1 created"},
		{password + `\n{"key":"b","value":"3"}`, "diff file:- b", false, 1, "~ b"},
		{password + `\nprogress\n`, "watch -i", false, 3, "request line: EOF"},
		{`secret\n`, "import -", false, 3, "the file is empty"},
		{`wrong\n\nput a 1\n\n\n`, "txn", false, 2, "first line of standard input"},
		{`\nput a 1\n\n\n`, "txn", true, 0, "SUCCESS"},
		{`value("a") = "2"\n\n\n\n`, "txn", true, 0, "FAILURE"},
		{`c=1\nd=2\n`, "import -", true, 0, "2 created"},
		{`progress\n`, "watch -i", true, 3, "request line: EOF"},
		{`one\ntwo\n`, "put e", true, 0, "OK"},
		{password + `\nvalue`, "put f", true, 1, "would be used as data"},
		{password + `\nf=1\n`, "import -", true, 1, "would be used as data"},
	} {
		script := `printf "$1" | "$0" --user root --endpoints "$2" ` + c.command
		s := open(t, oracle.Binary{Path: "/bin/sh"}, 80, "-c", script, kvctl.Path, c.input, m.ClientURL)
		if c.prompts {
			s.expect("Password: ")
			s.hidden()
			s.typed(password + "\n")
		}
		if code, text := s.end(); code != c.code || !strings.Contains(text, c.want) || strings.Contains(text, password) {
			t.Errorf("%+v: exit code %d:\n%q", c, code, text)
		}
	}
}

func TestCtrlCAtAPasswordPromptRestoresTheTerminal(t *testing.T) {
	t.Parallel()
	s := open(t, oracle.Kvctl(t), 80, "--user", "root", "get", "a")
	s.expect("Password: ")
	s.hidden()
	s.typed(ctrlC)
	if code, text := s.end(); code != 130 {
		t.Errorf("exit code %d:\n%q", code, text)
	}
	if !s.echoes() {
		t.Error("the terminal does not show any more what is typed")
	}
}

func TestErrorsIncludeARemedy(t *testing.T) {
	t.Parallel()
	s := open(t, oracle.Kvctl(t), 80, "get", "a", "--endpoints", "127.0.0.1:1", "--command-timeout", "5s")
	code, text := s.end()
	if code != 1 || !strings.Contains(text, "Error: context deadline exceeded\r\nHint: nothing is listening at 127.0.0.1:1; check that kvd is running there") {
		t.Errorf("exit code %d:\n%q", code, text)
	}
	if strings.Contains(text, `{"level"`) {
		t.Errorf("a person is shown JSON:\n%q", text)
	}
}

func TestLongCommandsShowProgress(t *testing.T) {
	t.Parallel()
	m, kvctl := member(t)
	there, _ := member(t)
	for i := range 20 {
		kvctl.MustRun(t, "put", fmt.Sprintf("a/%d", i), strings.Repeat("x", 10_000), "--endpoints", m.ClientURL)
	}
	file := filepath.Join(t.TempDir(), "saved.db")
	s := open(t, kvctl, 80, "snapshot", "save", file, "--endpoints", m.ClientURL)
	s.expect(eraseLine + "saving  [")
	if text := visibleText(s.mustEnd()); text != "Snapshot saved at "+file+"\nServer version 3.7.0\n" {
		t.Errorf("left on the screen:\n%q", text)
	}
	if _, err := os.Stat(file); err != nil {
		t.Error(err)
	}

	s = open(t, kvctl, 40, "defrag", "--endpoints", m.ClientURL)
	s.expect(eraseLine + "defragmenting http")
	text := s.mustEnd()
	if !regexp.MustCompile(`^Finished defragmenting etcd member\[\S+\]. took \S+\n$`).MatchString(visibleText(text)) {
		t.Errorf("left on the screen:\n%q", visibleText(text))
	}

	s = open(t, kvctl, 80, "make-mirror", there.ClientURL+",http://127.0.0.1:1", "--endpoints", m.ClientURL)
	s.expect(eraseLine + "copying  [")
	s.expect(eraseLine + "following  ")
	kvctl.MustRun(t, "put", "a/later", "y", "--endpoints", m.ClientURL)
	s.expect("1 changes")
	s.typed(ctrlC)
	if code, text := s.end(); code != 130 || !regexp.MustCompile(`^(\^C)?Changes were replicated up to revision 22\. To resume, use --rev=23\.\n$`).MatchString(visibleText(text)) {
		t.Errorf("exit code %d, left on the screen:\n%q", code, visibleText(text))
	}
	if got := kvctl.MustRun(t, "get", "a/", "--prefix", "--count-only", "-w", "fields", "--endpoints", there.ClientURL); !strings.Contains(got, `"Count" : 21`) {
		t.Errorf("the mirror has\n%s", got)
	}

	s = open(t, kvctl, 80, "top", "--time", "300ms", "--endpoints", m.ClientURL)
	s.expect(eraseLine + "watching  [")
	if text := visibleText(s.mustEnd()); !strings.HasPrefix(text, "Busiest prefixes") || !strings.Contains(text, "a/      21    200 kB") {
		t.Errorf("left on the screen:\n%s", text)
	}
}

func TestAnInterruptedCheckLeavesNothingBehind(t *testing.T) {
	t.Parallel()
	m, kvctl := member(t)
	s := open(t, kvctl, 80, "check", "perf", "--endpoints", m.ClientURL)
	s.expect(eraseLine + "writing  [")
	s.expectMatch("[1-9]s of 1m0s") // something is written by now
	s.typed(ctrlC)
	if code, text := s.end(); code != 5 || !strings.Contains(text, "interrupted; the test keys were deleted") {
		t.Errorf("exit code %d:\n%q", code, text)
	}
	if got := kvctl.MustRun(t, "get", "", "--prefix", "--endpoints", m.ClientURL); got != "" {
		t.Errorf("left in the cluster: %q", got)
	}
}

func TestStatusIsRedrawnUntilCtrlC(t *testing.T) {
	t.Parallel()
	m, kvctl := member(t)
	s := open(t, kvctl, 60, "status", "--watch", "--interval", "100ms", "--endpoints", m.ClientURL)
	const clear = "\x1b[H\x1b[2J"
	s.expect("\x1b[?25l")
	for range 3 {
		s.expect(clear + "cluster ")
		s.expect("leader m1")
	}
	s.typed(ctrlC)
	text := s.mustEnd()
	if !strings.HasSuffix(strings.TrimSuffix(text, "^C"), "\x1b[?25h") {
		t.Errorf("the cursor is not shown again:\n%q", text)
	}
	for _, one := range strings.Split(text, clear)[1:] {
		lines := strings.Split(strings.ReplaceAll(one, "\r\n", "\n"), "\n")
		for _, line := range lines {
			if line, _, _ = strings.Cut(line, "\x1b"); len([]rune(strings.TrimSuffix(line, "^C"))) > 60 {
				t.Errorf("wider than the terminal: %q", line)
			}
		}
	}
}

func TestStatusContinuesWhenNoMemberResponds(t *testing.T) {
	t.Parallel()
	s := open(t, oracle.Kvctl(t), 100, "status", "--watch", "--interval", "50ms", "--command-timeout", "300ms", "--endpoints", "127.0.0.1:1")
	for range 2 {
		s.expect("no response from 127.0.0.1:1")
		s.expect("Hint: nothing is listening at 127.0.0.1:1")
	}
	s.typed(ctrlC)
	s.mustEnd()
}

func TestInteractiveTransactionShowsPrompts(t *testing.T) {
	t.Parallel()
	m, kvctl := member(t)
	s := open(t, kvctl, 80, "txn", "-i", "--endpoints", m.ClientURL)
	s.expect("compares:\r\n")
	s.typed("create(\"a\") = \"0\"\n\n")
	s.expect("success requests (get, put, del):\r\n")
	s.typed("put a b\nget a\n\n")
	s.expect("failure requests (get, put, del):\r\n")
	s.typed("\n")
	if text := s.mustEnd(); !strings.HasSuffix(text, "SUCCESS\r\n\r\nOK\r\n\r\na\r\nb\r\n") {
		t.Errorf("on the screen:\n%q", text)
	}
}

func TestPutWithoutAValuePromptsForIt(t *testing.T) {
	t.Parallel()
	m, kvctl := member(t)
	s := open(t, kvctl, 80, "put", "a", "--endpoints", m.ClientURL)
	s.expect("Type the value, then press Ctrl-D")
	s.typed("b\n\x04")
	if text := s.mustEnd(); !strings.HasSuffix(text, "OK\r\n") {
		t.Errorf("on the screen:\n%q", text)
	}
}

func TestInteractiveWatchStopsOnCtrlC(t *testing.T) {
	t.Parallel()
	m, kvctl := member(t)
	s := open(t, kvctl, 80, "watch", "-i", "--endpoints", m.ClientURL)
	s.typed("watch a --rev 1 -- echo seen\n")
	kvctl.MustRun(t, "put", "a", "b", "--endpoints", m.ClientURL)
	s.expect("PUT\r\na\r\nb\r\n")
	s.expect("seen\r\n")
	s.typed(ctrlC)
	s.end()
}

func TestLockIsReleasedOnCtrlC(t *testing.T) {
	t.Parallel()
	m, kvctl := member(t)
	first := open(t, kvctl, 80, "lock", "door", "--ttl", "60", "--endpoints", m.ClientURL)
	first.expect("door/")
	second := open(t, kvctl, 80, "lock", "door", "--endpoints", m.ClientURL, "--", "sh", "-c", "echo in $KVD_LOCK_KEY; exit 7")
	first.typed(ctrlC)
	first.mustEnd()
	second.expect("in door/")
	if code, text := second.end(); code != 7 {
		t.Errorf("exit code %d, the command's is 7:\n%q", code, text)
	}
	if got := kvctl.MustRun(t, "get", "door", "--prefix", "--endpoints", m.ClientURL); got != "" {
		t.Errorf("left in the cluster: %q", got)
	}
	office := open(t, kvctl, 80, "elect", "office", "me", "--endpoints", m.ClientURL)
	office.expect("me\r\n")
	office.typed(ctrlC)
	office.mustEnd()
	if got := kvctl.MustRun(t, "lease", "list", "--endpoints", m.ClientURL); got != "found 0 leases\n" {
		t.Errorf("left in the cluster: %q", got)
	}
}

func TestInteractiveTransactionRepromptsAfterAnError(t *testing.T) {
	t.Parallel()
	m, kvctl := member(t)
	s := open(t, kvctl, 80, "txn", "-i", "--endpoints", m.ClientURL)
	s.typed("create(\"a\") = \"0\n")
	s.expect("Hint: enclose the key and the value in double quotes")
	s.typed("create(\"a\") = \"0\"\n\nput a \"b\n")
	s.expect("unterminated quote")
	s.typed("put a \"b c\"\n\n\n")
	s.expect("create(\"a\") = \"0\"\r\n\r\nput a \"b c\"\r\n\r\n\r\nSend it? [y/N] ")
	s.typed("y\n")
	s.mustEnd()

	// What is pasted must not be sent without the condition that had the mistake.
	s = open(t, kvctl, 80, "txn", "-i", "--endpoints", m.ClientURL)
	s.typed("create(a) = 0\n\nput a overwritten\n\n\n\n")
	if code, text := s.end(); code != 3 || !strings.Contains(text, "the transaction was not sent") {
		t.Errorf("exit code %d:\n%q", code, text)
	}
	if got := kvctl.MustRun(t, "get", "a", "--endpoints", m.ClientURL); got != "a\nb c\n" {
		t.Errorf("the cluster has %q", got)
	}
}

func TestInteractiveWatchSurvivesErrorsAndExitsCleanly(t *testing.T) {
	t.Parallel()
	m, kvctl := member(t)
	for _, end := range []string{"exit\n", "quit\n", "\x04"} {
		s := open(t, kvctl, 80, "watch", "-i", "--endpoints", m.ClientURL)
		s.expect(`"progress", or "exit".`)
		s.typed("watch a --nonsense\n")
		s.expect("unknown flag: --nonsense")
		s.typed("help\n")
		s.expect(`"progress", or "exit".`)
		s.typed(end)
		s.mustEnd()
	}
}

func TestInterruptedTopShowsItsPartialResults(t *testing.T) {
	t.Parallel()
	m, kvctl := member(t)
	s := open(t, kvctl, 80, "top", "--time", "10m", "--endpoints", m.ClientURL)
	s.expectMatch("[1-9]s of 10m0s") // it watches by now
	s.typed(ctrlC)
	if code, text := s.end(); code != 5 || !strings.Contains(text, "Busiest prefixes, watched for") || !strings.Contains(text, "Error: interrupted") {
		t.Errorf("exit code %d:\n%q", code, text)
	}
}
