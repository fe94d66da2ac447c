package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/health/remedy"
	"kvd/internal/testkit"
)

func TestContextThatNamesNoSingleClusterIsRejected(t *testing.T) {
	t.Parallel()
	home := t.TempDir()
	for name, content := range map[string]string{
		"two/a.crt": "", "two/a.key": "", "two/b.crt": "", "two/b.key": "",
		"partial/a.crt": "", "partial/a.key": "", "partial/._a.crt": "", "partial/._a.key": "",
		"plain/a.crt": "", "plain/a.key": "", "plain/endpoints": "http://127.0.0.1:1\n",
		"keyless/a.crt": "",
	} {
		path := filepath.Join(home, ".config/kvctl", name)
		testkit.Must(t, os.MkdirAll(filepath.Dir(path), 0o700))
		testkit.Must(t, os.WriteFile(path, []byte(content), 0o600))
	}
	for _, c := range []struct{ variable, line, want string }{
		{"", "--context= get a", "unset shell variable"},
		{"", "--context=mistyped get a", "no directory of that name in " + home},
		{"", "--context=two get a", "several users (a, b)"},
		{"", "--context=partial get a", "issue one with --renewable or --for=kvctl"},
		{"", "--context=plain get a", "form https://HOST:PORT"},
		{"", "--context=keyless get a", "no pair of USER.crt and USER.key"},
		{"", "--context=plain --cert=a get a", "cannot be combined with --cert"},
		{"ETCDCTL_ENDPOINTS=127.0.0.1:1", "--context=plain get a", "ETCDCTL_ENDPOINTS"},
		{"", "client-certificate app --renew --endpoints=127.0.0.1:1", "omit --endpoints and app"},
		{"", `client-certificate app --renewable --dir=/etc/kvctl/my\x2dapp/ --endpoints=127.0.0.1:1`, "rejects a name with a backslash"},
	} {
		if r := runWith([]string{"HOME=" + home, c.variable}, "", strings.Fields(c.line)); !strings.Contains(r.errs, c.want) {
			t.Errorf("%s: got %q, want %q", c.line, r.errs, c.want)
		}
	}
}

// A context cannot be combined with --endpoints, so such a command must name the context's files.
func TestCommandForOneEndpointKeepsTheCredentialsOfAContext(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	for name, content := range map[string]string{"a.crt": "", "a.key": "", "ca.crt": "", "endpoints": "https://127.0.0.1:1\n"} {
		testkit.Must(t, os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600))
	}
	p := &program{}
	flags := newRootCommand(p, "").PersistentFlags()
	testkit.Must(t, flags.Set(contextFlag, dir))
	p.noteConnection(flags)
	testkit.Must(t, p.applyContext(flags))
	want := fmt.Sprintf(`"kvctl --cacert=%[1]s/ca.crt --cert=%[1]s/a.crt --key=%[1]s/a.key defrag --endpoints=b:1"`, dir)
	if got := p.say(remedy.KvctlAt("b:1", "defrag")); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
