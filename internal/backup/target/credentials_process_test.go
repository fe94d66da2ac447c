package target

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// printKeys is a line of a script. The access key that it prints lists the script's arguments.
const printKeys = `IFS='|'; echo "{\"Version\":1,\"AccessKeyId\":\"key:$*\",\"SecretAccessKey\":\"secret\"}"`

// storedProvider returns a provider for the shared files, in an environment without credentials. It opens no connection.
func storedProvider(t *testing.T) *provider {
	t.Helper()
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "AWS_") {
			t.Setenv(name, "")
		}
	}
	t.Setenv("HOME", t.TempDir())
	return newProvider("", "", nil, &http.Transport{})
}

// writeShared writes a file, and points a variable at it.
func writeShared(t *testing.T, variable, text string) {
	t.Helper()
	file := filepath.Join(t.TempDir(), "shared")
	testkit.Must(t, os.WriteFile(file, []byte(text), 0o600))
	t.Setenv(variable, file)
}

func writeScript(t *testing.T, name, body string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), name)
	testkit.Must(t, os.WriteFile(path, []byte("#!/bin/sh\n"+body+"\n"), 0o700))
	return path
}

func useProcess(t *testing.T, command string) {
	t.Helper()
	writeShared(t, "AWS_SHARED_CREDENTIALS_FILE", "[default]\ncredential_process = "+command+"\n")
}

func accessKey(t *testing.T, p *provider) string {
	t.Helper()
	testkit.Must(t, p.refresh(t.Context()))
	return testkit.Value(p.Retrieve())(t).AccessKeyID
}

func TestCredentialProcessAcceptsTheFormsThatAWSDocuments(t *testing.T) {
	plain, spaced := writeScript(t, "keys", printKeys), writeScript(t, "my keys", printKeys)
	for command, want := range map[string]string{
		plain:                           "key:",
		plain + " a  b":                 "key:a|b",
		`"` + plain + ` a"`:             "key:a",
		`"` + spaced + `"`:              "key:",
		`"` + spaced + `" --role a`:     "key:--role|a",
		`"` + spaced + `" a "with gap"`: "key:a|with gap",
	} {
		p := storedProvider(t)
		useProcess(t, command)
		if got := accessKey(t, p); got != want {
			t.Errorf("%s: %q, want %q", command, got, want)
		}
	}
}

func TestOnlySurroundingQuotesAreSpecialInACommand(t *testing.T) {
	for command, want := range map[string][]string{
		`a --b="c d" 'e f' ""`:    {"a", "--b=c d", "e f", ""},
		`a "say \"b\""`:           {"a", `say "b"`},
		`a it's $HOME ~ * b\c "d`: {"a", "it's", "$HOME", "~", "*", `b\c`, `"d`},
		`a {"b":"c"} d|e`:         {"a", `{"b":"c"}`, "d|e"},
	} {
		if got := splitCommand(command); !slices.Equal(got, want) {
			t.Errorf("%s: %q", command, got)
		}
	}
}

func TestStoredCredentialsHaveAFixedOrder(t *testing.T) {
	const static = "aws_access_key_id = static\naws_secret_access_key = secret\n"
	process := "credential_process = " + writeScript(t, "keys", printKeys)
	for _, c := range []struct{ variable, profile, credentials, config, want string }{
		{"variable", "", "[default]\n" + static, "", "variable"},
		{"", "", "[default]\n" + static + process + " first", "", "key:first"},
		{"", "", "[default]\n" + static, "[default]\n" + process, "static"},
		{"", "", "", "[default]\n" + process + " config", "key:config"},
		{"", "b", "[default]\n" + static, "[b]\n" + static + "[profile b]\n" + process + " b", "key:b"},
	} {
		p := storedProvider(t)
		t.Setenv("AWS_ACCESS_KEY_ID", c.variable)
		t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
		t.Setenv("AWS_PROFILE", c.profile)
		writeShared(t, "AWS_SHARED_CREDENTIALS_FILE", c.credentials)
		writeShared(t, "AWS_CONFIG_FILE", c.config)
		if got := accessKey(t, p); got != c.want {
			t.Errorf("%+v: %q", c, got)
		}
	}
}

func TestFailedCredentialProcessIsRetried(t *testing.T) {
	p := storedProvider(t)
	useProcess(t, writeScript(t, "keys", `[ -e "$0.ran" ] || { : >"$0.ran"; exit 1; }`+"\n"+printKeys))
	accessKey(t, p)
}

func TestErrorsOfACredentialProcessNameTheCauseAndNoSecret(t *testing.T) {
	for command, want := range map[string]string{
		writeScript(t, "keys", "echo hush; echo hush >&2; exit 3"): "keys failed: exit status 3",
		writeScript(t, "keys", `echo '{"Expiration":"hush"}'`):     "keys did not print JSON",
		writeScript(t, "keys", "yes hush"):                         "keys printed more than",
		filepath.Join(t.TempDir(), "missing"):                      "missing: no such file",
		"TOKEN=hush keys":                                          "not run by a shell",
	} {
		p := storedProvider(t)
		useProcess(t, command+" --password hush")
		text := fmt.Sprint(p.refresh(t.Context()))
		testkit.Contains(t, text, "credential_process of [default] in "+os.Getenv("AWS_SHARED_CREDENTIALS_FILE"), want)
		if strings.Contains(text, "hush") {
			t.Errorf("a secret is quoted: %s", text)
		}
	}
}

func TestHangingCredentialProcessTimesOut(t *testing.T) {
	p := storedProvider(t)
	p.processTimeout = 50 * time.Millisecond
	useProcess(t, writeScript(t, "keys", "exec sleep 600"))
	if err := p.refresh(t.Context()); !errors.Is(err, ErrUnavailable) || !strings.Contains(err.Error(), "keys timed out after 50ms") {
		t.Error(err)
	}
}

func TestCancellationKillsACredentialProcessAndItsChildren(t *testing.T) {
	if hasTerminal() {
		testkit.SkipExpected(t, "it runs without a controlling terminal, where the process has its own group")
	}
	p := storedProvider(t)
	script := writeScript(t, "keys", `sleep 600 & echo $! >"$0.new"; mv "$0.new" "$0.pid"; wait`)
	useProcess(t, script)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	result := make(chan error, 1)
	go func() { result <- p.refresh(ctx) }()
	var pid []byte
	testkit.Eventually(t, "the child runs", func() bool {
		pid, _ = os.ReadFile(script + ".pid")
		return len(pid) > 0
	})
	cancel()
	if err := testkit.Receive(t, "the result", result); !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
	testkit.Eventually(t, "the child has exited", func() bool {
		stat, err := os.ReadFile("/proc/" + strings.TrimSpace(string(pid)) + "/stat")
		return err != nil || strings.Contains(string(stat), ") Z ")
	})
}

func TestHangingCredentialsFileTimesOut(t *testing.T) {
	p := storedProvider(t)
	fifo := filepath.Join(t.TempDir(), "credentials")
	testkit.Must(t, syscall.Mkfifo(fifo, 0o600))
	writer := testkit.Value(os.OpenFile(fifo, os.O_RDWR, 0))(t)
	defer writer.Close() // ends the abandoned read
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", fifo)
	if err := p.refresh(t.Context()); !errors.Is(err, ErrUnavailable) || !strings.Contains(err.Error(), fifo+": timed out") {
		t.Error(err)
	}
}
