package compat

import (
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"

	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// patient is for a machine that is busy.
var patient = []string{"--dial-timeout=20s", "--command-timeout=20s"}

// What kvctl has for itself works with both servers alike.
func TestKvctlReportsClusterState(t *testing.T) {
	oracle.AlsoViaProxy(t)
	t.Parallel()
	kvctl := oracle.Kvctl(t)
	for _, server := range []oracle.Binary{oracle.UnderTest(t), oracle.Etcd(t)} {
		t.Run(server.Name, func(t *testing.T) {
			c := oracle.StartCluster(t, []oracle.Binary{server}, oracle.ClusterOptions{})
			run := func(args string) (string, error) {
				return kvctl.Run(t, append(strings.Fields(args), append(patient, "--endpoints="+c.Members[0].ClientURL)...)...)
			}
			for i := range 7 {
				if out, err := run(fmt.Sprintf("put dir%d/key%d %s", i%2, i, strings.Repeat("x", 10*i+1))); err != nil {
					t.Fatal(out, err)
				}
			}
			checkStatus(t, run, 3, "healthy: 3 of 3 voters are up; the cluster tolerates 1 failure")
			checkTop(t, run)
			out, err := run("doctor")
			if err != nil || !strings.Contains(out, "3 members have identical data") || !strings.Contains(out, "0 problems") {
				t.Errorf("doctor (%v):\n%s", err, out)
			}

			lost := c.Members[2]
			lost.Kill()
			checkStatus(t, run, 2, "DEGRADED: 2 of 3 voters are up; one more failure loses quorum")
			out, err = run("doctor")
			if err == nil || !strings.Contains(out, "m3 at "+lost.ClientURL+" is unreachable: connection refused") {
				t.Errorf("doctor, one member down (%v):\n%s", err, out)
			}
		})
	}
}

func checkStatus(t *testing.T, run func(string) (string, error), up int, health string) {
	t.Helper()
	var out string
	var err error
	testkit.Eventually(t, "a member leads", func() bool { // A leader that was lost may not have been replaced yet.
		out, err = run("status -w json")
		var listed struct{ Members []struct{ Role string } }
		return json.Unmarshal([]byte(out), &listed) == nil && slices.Contains(listed.Members, struct{ Role string }{"leader"})
	})
	var got struct {
		Health   string
		Revision int64
		Alarms   []string
		Members  []struct {
			Name, Role, Error string
			Lag               *uint64
		}
	}
	if err != nil || json.Unmarshal([]byte(out), &got) != nil {
		t.Fatalf("status (%v): %s", err, out)
	}
	roles := map[string]int{}
	for _, m := range got.Members {
		roles[m.Role]++
		if (m.Role == "down") != (m.Error != "") || m.Role == "leader" && m.Lag == nil {
			t.Errorf("member %+v", m)
		}
	}
	if got.Health != health || roles["leader"] != 1 || roles["down"] != 3-up || got.Revision != 8 || len(got.Alarms) > 0 {
		t.Errorf("status: %+v", got)
	}
}

func checkTop(t *testing.T, run func(string) (string, error)) {
	t.Helper()
	out, err := run("top --time 0 --count 2 -w json")
	var got struct {
		Keys     int64
		Prefixes []struct {
			Prefix       string
			Count, Bytes int64
		} `json:"largest_prefixes"`
		Largest []struct{ Key string } `json:"largest_keys"`
	}
	if err != nil || json.Unmarshal([]byte(out), &got) != nil {
		t.Fatalf("top (%v): %s", err, out)
	}
	if text := fmt.Sprint(got); text != "{7 [{dir0/ 4 160} {dir1/ 3 120}] [{dir0/key6} {dir1/key5}]}" {
		t.Errorf("top: %s", text)
	}
}

// make-mirror of either client leaves the same at the destination, whichever
// server is at which end.
func TestMirrorsMatchEtcdctl(t *testing.T) {
	oracle.AlsoViaProxy(t)
	t.Parallel()
	connected := func(server oracle.Binary) (url string, c *clientv3.Client) {
		url = oracle.Start(t, server, oracle.Options{}).ClientURL
		return url, connect(t, url)
	}
	url, source := connected(oracle.UnderTest(t))
	mustPut(t, source, "before", "1")
	for i := range 21 {
		mustPut(t, source, fmt.Sprintf("app/%d", i%10), fmt.Sprint(i))
	}
	theirURL, theirs := connected(oracle.Etcd(t))
	ourURL, ours := connected(oracle.UnderTest(t))
	for _, flags := range []string{"", "--prefix=app/", "--prefix=app/ --dest-prefix=copy/", "--prefix=app/ --no-dest-prefix", "--dest-prefix=x --max-txn-ops=2"} {
		ends := []func(){startMirror(t, oracle.Etcdctl(t), url, theirURL, flags), startMirror(t, oracle.Kvctl(t), url, ourURL, flags)}
		same := func(word string) {
			t.Helper()
			testkit.Eventually(t, fmt.Sprintf("%q: the same, with %q", flags, word), func() bool {
				a := content(t, theirs)
				return strings.Contains(a, word) && a == content(t, ours)
			})
		}
		same("9\n")
		last := "last" + fmt.Sprint(len(flags))
		mustPut(t, source, "app/new", "1")
		mustDelete(t, source, "app/3")
		mustPut(t, source, "other", "2")
		mustDelete(t, source, "app/7", clientv3.WithRange("app/9"))
		mustPut(t, source, "app/last", last)
		same(last + "\n")
		for _, end := range ends {
			end()
		}
		for _, c := range []*clientv3.Client{theirs, ours} {
			mustDelete(t, c, "", clientv3.WithPrefix())
		}
		for i := range 10 {
			mustPut(t, source, fmt.Sprintf("app/%d", i), "9")
		}
	}
}

// startMirror has a client copy what a server has and gets to another, until the end.
func startMirror(t *testing.T, client oracle.Binary, from, to, flags string) (end func()) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	args := append([]string{"make-mirror", to, "--endpoints", from}, strings.Fields(flags)...)
	cmd := exec.CommandContext(ctx, client.Path, append(args, patient...)...)
	cmd.Env = append(oracle.Environment(), oracle.LowCPUEnv()...)
	testkit.Must(t, cmd.Start())
	end = sync.OnceFunc(func() {
		cancel()
		_ = cmd.Wait() // it was killed
	})
	t.Cleanup(end)
	return end
}

// content is all that a server has, a line for each key and value.
func content(t *testing.T, c *clientv3.Client) string {
	t.Helper()
	r := testkit.Value(c.Get(testContext(t), "", clientv3.WithPrefix()))(t)
	var all strings.Builder
	for _, kv := range r.Kvs {
		fmt.Fprintf(&all, "%s\n%s\n", kv.Key, kv.Value)
	}
	return all.String()
}

func mustDelete(t *testing.T, kv clientv3.KV, key string, opts ...clientv3.OpOption) {
	t.Helper()
	testkit.Value(kv.Delete(testContext(t), key, opts...))(t)
}
