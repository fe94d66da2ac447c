package docs

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// TestGettingStartedRunsAsShown runs the tutorial on an empty member. It replaces the
// sleep with a wait for the lease to expire.
func TestGettingStartedRunsAsShown(t *testing.T) {
	const name = "docs/tutorials/getting-started.md"
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Name: "local"})
	at := places{
		{address, m.Address()},
		{"sleep 7", "while bin/kvctl get app/worker | grep -q alive; do sleep 0.1; done"},
	}
	runAll(t, sessions(t, name, tested), name, newClone(t), at)
}

// TestApplicationsConnectAsShown runs the Go, Python and curl examples against a
// single-member cluster that has the built-in CA and authentication.
//
// In the Go and Python programs, only the second of the three endpoints is up, so the
// test also checks that they fail over.
func TestApplicationsConnectAsShown(t *testing.T) {
	const name = "docs/tutorials/connect-an-application.md"
	host := oracle.NewHost(t, "host1")
	host.CreateCluster()
	member := "127.0.0.1:" + host.ClientPort
	endpoints := strings.NewReplacer(
		"10.0.0.1:2379", testkit.FreeAddress(t),
		"10.0.0.2:2379", member,
		"10.0.0.3:2379", testkit.FreeAddress(t),
	)
	dir := newClone(t)
	for file, language := range map[string]string{"main.go": "go", "example.py": "python"} {
		source := endpoints.Replace(codeBlock(t, name, language))
		testkit.Must(t, os.WriteFile(filepath.Join(dir, file), []byte(source), 0o600))
	}

	// Building from this directory resolves etcd's client through the test module, without a download.
	build := exec.CommandContext(t.Context(), "go", "build", "-o", filepath.Join(dir, "example"), filepath.Join(dir, "main.go"))
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%s: the Go example does not compile: %v\n%s", name, err, out)
	}

	all := sessions(t, name, "<!-- tested with an application -->")
	at := places{{"10.0.0.1:2379", member}, {"go run .", "./example"}}
	at = append(at, place{"ls app", "ls app && mv app/* ."}) // The reader changes into the directory instead.
	runAll(t, all, name, dir, at, "KVCTL_ENDPOINTS=unix://"+host.Socket())
}

// codeBlock returns the contents of a document's first fenced block in the given language.
func codeBlock(t *testing.T, name, language string) string {
	t.Helper()
	text := strings.Join(lines(t, filepath.Join("../..", name)), "\n")
	_, rest, found := strings.Cut(text, "\n```"+language+"\n")
	if !found {
		t.Fatalf("%s has no %s block", name, language)
	}
	source, _, _ := strings.Cut(rest, "```")
	return source
}
