package main

import (
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/cmd/internal/cli"
	"kvd/internal/testkit/fakeetcd"
)

// completion returns the completions that the shell gets for a partial command line.
func completion(t *testing.T, endpoint string, words ...string) (found []string, directive string) {
	t.Helper()
	args := append([]string{"__complete"}, words...)
	r := runInProcess(t, exchange{env: []string{"KVCTL_ENDPOINTS=" + endpoint}}, args)
	lines := strings.Split(strings.TrimRight(r.out, "\n"), "\n")
	last := len(lines) - 1
	for _, l := range lines[:last] {
		word, _, _ := strings.Cut(l, "\t")
		found = append(found, word)
	}
	return found, lines[last]
}

func TestCompletionQueriesTheCluster(t *testing.T) {
	t.Parallel()
	a, _ := newFakes(t)
	a.Keys = keysOf("-flag", "a b", "config/a", "config/b", "config/sub/x", "config/sub/y", "d", "\xff/x", "\xff\xff/y")
	const noFiles, noSpaceEither = ":4", ":6"
	for _, c := range []struct {
		line      string
		want      string
		directive string
	}{
		{"get ", "config/ d", noSpaceEither},
		{"get c", "config/", noSpaceEither},
		{"get config/", "config/a config/b config/sub/", noSpaceEither},
		{"get --prefix config/sub/", "config/sub/x config/sub/y", noFiles},
		{"get config/a config/s", "config/sub/", noSpaceEither},
		{"get a b c", "", noFiles},
		{"put d", "d", noFiles},
		{"put d ", "", noFiles},
		{"role grant-permission ", "", noFiles},
		{"role grant-permission r r", "read write readwrite", noFiles},
		{"member remove ", "n1 a11ce b0bb1e5deadbeef c", noFiles},
		{"move-leader ", "n1 a11ce b0bb1e5deadbeef c", noFiles},
		{"lease revoke ", "32695410dcc0ca0 7", noFiles},
		{"get --user=root d", "", noFiles}, // This would prompt for a password.
	} {
		var got, directive string
		for range 30 { // Retry, because completion gives up if the cluster does not respond within a second.
			var found []string
			found, directive = completion(t, a.addr, strings.Split(c.line, " ")...)
			if got = strings.Join(found, " "); got == c.want && directive == c.directive {
				break
			}
		}
		if got != c.want || directive != c.directive {
			t.Errorf("%q completes to %q (%s), not %q (%s)", c.line, got, directive, c.want, c.directive)
		}
	}
	if found, directive := completion(t, "127.0.0.1:1", "get", "d"); len(found) > 0 || directive != noFiles {
		t.Errorf("without a cluster: %q (%s)", found, directive)
	}
}

func TestMemberCommandsAcceptNames(t *testing.T) {
	a, _ := newFakes(t)
	if r := runInProcess(t, exchange{}, []string{"member", "remove", "n1", "--endpoints", a.addr}); r.code != 0 || !strings.Contains(r.out, "a11ce removed from") {
		t.Errorf("exit %d: %s%s", r.code, r.out, r.errs)
	}
	if asked := a.takeCalls(); !slices.ContainsFunc(asked, func(s string) bool { return strings.Contains(s, "MemberRemove") && strings.Contains(s, "659918") }) {
		t.Errorf("asked: %q", asked)
	}
	for _, word := range []string{"nobody", ""} {
		r := runInProcess(t, exchange{}, []string{"member", "remove", word, "--endpoints", a.addr})
		if r.code != cli.ExitBadArgs || !strings.Contains(r.errs, "expecting ID in Hex") {
			t.Errorf("%q: exit %d: %s%s", word, r.code, r.out, r.errs)
		}
		for _, asked := range a.takeCalls() {
			if strings.Contains(asked, "MemberRemove") {
				t.Errorf("%q: %s", word, asked)
			}
		}
	}
}

func TestCompletionEmitsNoControlCharacters(t *testing.T) {
	// Every name but the first would control the terminal or the shell's completion.
	names := []string{"plain", "title\x1b]0;x\a", "two\nlines", "tab\tbed", "c1\u009b2J"}
	odd := &fakeetcd.Member{Keys: keysOf(names...), Users: names, Roles: names}
	for i, name := range names {
		odd.Members = append(odd.Members, &pb.Member{ID: uint64(i + 1), Name: name, PeerURLs: []string{"http://" + name}})
	}
	endpoint := fakeetcd.Start(t, odd).Addr
	for _, c := range []struct{ command, want string }{
		{"get", "plain\n"},
		{"user get", "plain\n"},
		{"role get", "plain\n"},
		{"member remove", "plain\t1 http://plain\n1\tplain http://plain\n" +
			"2\t" + `title\x1b]0;x\x07 http://title\x1b]0;x\x07` + "\n3\t" + `two\x0alines http://two\x0alines` +
			"\n4\t" + `tab\x09bed http://tab\x09bed` + "\n5\t" + `c1\u009b2J http://c1\u009b2J` + "\n"},
	} {
		got := ":4\n"
		// Retry, because completion gives up if the cluster does not respond within a second.
		for i := 0; i < 30 && got == ":4\n"; i++ {
			got = runInProcess(t, exchange{env: []string{"KVCTL_ENDPOINTS=" + endpoint}}, strings.Split("__complete "+c.command+" ", " ")).out
		}
		if got != c.want+":4\n" {
			t.Errorf("%s completes to %q", c.command, got)
		}
	}
}

func keysOf(names ...string) fakeetcd.Keys {
	keys := fakeetcd.Keys{}
	for _, name := range names {
		keys[name] = ""
	}
	return keys
}
