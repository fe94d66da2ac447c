package target

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"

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
	testkit.WriteProgram(t, path, "#!/bin/sh\n"+body+"\n")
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

func TestCredentialProcessAcceptsQuotedWords(t *testing.T) {
	plain, spaced := writeScript(t, "keys", printKeys), writeScript(t, "my keys", printKeys)
	for command, want := range map[string]string{
		plain:                              "key:",
		plain + " a  b":                    "key:a|b",
		`exec '` + spaced + `' 'with gap'`: "key:with gap",
		plain + " a#b # comment":           "key:a#b",
		`exec "` + spaced + `"`:            "key:",
		`"` + spaced + `" --role a`:        "key:--role|a",
		plain + ` a "with gap"`:            "key:a|with gap",
	} {
		p := storedProvider(t)
		useProcess(t, command)
		if got := accessKey(t, p); got != want {
			t.Errorf("%s: %q, want %q", command, got, want)
		}
	}
}

func TestCredentialProcessRunsInAShellWithTheEnvironment(t *testing.T) {
	p := storedProvider(t)
	t.Setenv("ROLE", "backup")
	useProcess(t, "UNUSED=1 "+writeScript(t, "keys", printKeys)+` $ROLE '$ROLE' ~ | cat`)
	if got, want := accessKey(t, p), "key:backup|$ROLE|"+os.Getenv("HOME"); got != want {
		t.Errorf("%q, want %q", got, want)
	}
}

func TestCredentialProcessHasNoStandardInputOrError(t *testing.T) {
	p := storedProvider(t)
	for _, stream := range []**os.File{&os.Stdin, &os.Stderr} {
		original := *stream
		*stream = testkit.Value(os.Create(filepath.Join(t.TempDir(), "stream")))(t)
		defer func() {
			(*stream).Close()
			*stream = original
		}()
	}
	useProcess(t, writeScript(t, "keys", "set -- $(readlink /proc/$$/fd/0 /proc/$$/fd/2)\n"+printKeys))
	if got := accessKey(t, p); got != "key:/dev/null|/dev/null" {
		t.Error(got)
	}
}

func TestStoredCredentialsHaveAFixedOrder(t *testing.T) {
	const static = "aws_access_key_id = static\naws_secret_access_key = secret\n"
	process := "credential_process = " + writeScript(t, "keys", printKeys)
	for _, c := range []struct{ variable, profile, credentials, config, want string }{
		{"variable", "", "[default]\n" + static, "", "variable"},
		{"", "", "[default]\n" + static + process, "", "static"},
		{"", "", "[default]\n" + process, "[default]\n" + static, "static"},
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

func TestFailedCredentialProcessRunsAgainForTheNextRequest(t *testing.T) {
	p := storedProvider(t)
	useProcess(t, writeScript(t, "keys", `[ -e "$0.ran" ] || { : >"$0.ran"; exit 1; }`+"\n"+printKeys))
	if err := p.refresh(t.Context()); !errors.Is(err, ErrUnavailable) {
		t.Errorf("%v, want ErrUnavailable", err)
	}
	accessKey(t, p)
}

func TestSharedFileWorksOrTheErrorNamesTheCause(t *testing.T) {
	const clean = "[default]\naws_access_key_id = static\naws_secret_access_key = hush\n"
	for _, c := range []struct{ name, text, want string }{
		{"CRLF", strings.ReplaceAll(clean, "\n", "\r\n"), ""},
		{"indented", strings.ReplaceAll(clean, "\n", " \n\t"), ""},
		{"quoted", strings.NewReplacer("static", `"static"`, "hush", `"hush"`).Replace(clean), ""},
		{"no final newline", strings.TrimSpace(clean), ""},
		{"UTF-8 mark", "\ufeff" + clean, "byte order mark"},
		{"UTF-16", "\xff\xfe" + strings.Join(strings.Split(clean, ""), "\x00") + "\x00", "byte order mark"},
		{"one key", "[default]\naws_secret_access_key = hush\n", "partial credentials"},
		{"invalid setting", clean + "max_attempts = many\n", "max_attempts"},
		{"role", "[default]\nrole_arn = role\ncredential_source = Environment\n", "role_arn"},
		{"role with keys", clean + "role_arn = role\nsource_profile = default\n", "role_arn"},
	} {
		for _, variable := range []string{"AWS_SHARED_CREDENTIALS_FILE", "AWS_CONFIG_FILE"} {
			p := storedProvider(t)
			writeShared(t, variable, c.text)
			err := p.refresh(t.Context())
			if c.want == "" {
				if keys := p.keys.Load(); err != nil || keys.AccessKeyID != "static" || keys.SecretAccessKey != "hush" {
					t.Errorf("%s: %+v, %v", c.name, keys, err)
				}
				continue
			}
			testkit.Contains(t, fmt.Sprint(err), os.Getenv(variable), c.want)
			if text := fmt.Sprint(err); strings.Contains(text, "hush") || strings.Contains(text, "\n") {
				t.Errorf("%s: %q", c.name, text)
			}
		}
	}
}

func TestAByteOrderMarkDoesNotSelectTheKeysOfTheOtherFile(t *testing.T) {
	p := storedProvider(t)
	writeShared(t, "AWS_SHARED_CREDENTIALS_FILE", "\ufeff[default]\naws_access_key_id = wanted\naws_secret_access_key = hush\n")
	writeShared(t, "AWS_CONFIG_FILE", "[default]\naws_access_key_id = other\naws_secret_access_key = hush\n")
	testkit.Contains(t, fmt.Sprint(p.refresh(t.Context())), "byte order mark")
}

func TestVariablesForOtherProgramsAreIgnored(t *testing.T) {
	p := storedProvider(t)
	t.Setenv("AWS_ACCESS_KEY_ID", "key")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	t.Setenv("AWS_RETRY_MODE", "legacy")
	t.Setenv("AWS_MAX_ATTEMPTS", "many")
	if got := accessKey(t, p); got != "key" {
		t.Errorf("the access key is %q", got)
	}
}

func TestErrorsOfACredentialProcessNameTheCauseAndNoSecret(t *testing.T) {
	for command, want := range map[string]string{
		writeScript(t, "keys", "echo hush; echo hush >&2; exit 3"):                       "exit status 3",
		writeScript(t, "keys", `echo '{"Expiration":"hush"}'`):                           "it did not print JSON",
		filepath.Join(t.TempDir(), "missing"):                                            "exit status 127",
		writeScript(t, "keys", `echo '{"AccessKeyId":"hush","SecretAccessKey":"hush"}'`): `"Version": 1`,
		writeScript(t, "keys", printKeys+"; while echo; do sleep 1; done &"):             "WaitDelay expired",
	} {
		p := storedProvider(t)
		useProcess(t, command+" --password hush")
		text := fmt.Sprint(p.refresh(t.Context()))
		testkit.Contains(t, text, "credential_process of profile default in "+os.Getenv("AWS_SHARED_CREDENTIALS_FILE"), want)
		if strings.Contains(text, "hush") {
			t.Errorf("a secret is quoted: %s", text)
		}
	}
}

// A read of a file cannot be interrupted, and would stop synctest's clock. A source that ignores its context stands in for it.
func TestRenewalThatCannotBeInterruptedTimesOutAndRunsOnce(t *testing.T) {
	p := storedProvider(t)
	t.Setenv("AWS_ACCESS_KEY_ID", "key")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	synctest.Test(t, func(t *testing.T) {
		started := 0
		p.cache = aws.NewCredentialsCache(aws.CredentialsProviderFunc(func(ctx context.Context) (aws.Credentials, error) {
			started++
			time.Sleep(renewalTimeout * 5 / 2)
			return p.renew(ctx)
		}))
		for range 2 {
			if err := p.refresh(t.Context()); !errors.Is(err, ErrUnavailable) {
				t.Errorf("%v, want ErrUnavailable", err)
			}
		}
		if got := accessKey(t, p); got != "key" || started != 1 {
			t.Errorf("%q after %d renewals", got, started)
		}
	})
}
