package robust

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// keyChange is a line of "kvctl history --backup -w json".
type keyChange struct {
	Revision int64 `json:",string"`
	Change   string
	Value    []byte `json:"value_base64"`
	User     string
	Cause    string
	Status   string

	Time, Since time.Time // in the record, Since is when the request was sent
	Bound       bool      `json:"time_is_bound"`
}

func (c keyChange) String() string {
	return fmt.Sprintf("%d %s %q user=%q cause=%q status=%q", c.Revision, c.Change, c.Value, c.User, c.Cause, c.Status)
}

// authors changes keys as several users, and records who wrote what. It is the only writer, and disturbs the cluster only
// between requests, so every request must succeed.
type authors struct {
	t       *testing.T
	random  *rand.Rand
	clients map[string]*clientv3.Client
	record  map[string][]keyChange
	newest  int64
}

var (
	authorNames  = []string{"ann", "bob \x1b[2J"}
	authoredKeys = []string{"app/a", "app/b", "app/c"}
)

func (a *authors) connect(h *managed) {
	for _, name := range append([]string{"reader"}, authorNames...) {
		a.clients[name] = oracle.NewClient(a.t, clientv3.Config{Endpoints: []string{h.staticURL(h.ClientPort)}, Username: name, Password: "secret"})
	}
}

func (a *authors) exists(key string) bool {
	for _, c := range slices.Backward(a.record[key]) {
		if c.Status == "" {
			return c.Change != "deleted"
		}
	}
	return false
}

// note records a change. One with a cause is a deletion.
func (a *authors) note(key string, c keyChange) {
	switch exists := a.exists(key); {
	case c.Cause != "" && !exists:
		return
	case c.Cause != "":
		c.Change = "deleted"
	case exists:
		c.Change = "changed"
	default:
		c.Change = "created"
	}
	a.newest = c.Revision
	a.record[key] = append(a.record[key], c)
}

func (a *authors) put(user, key string, options ...clientv3.OpOption) {
	c := keyChange{User: user, Value: fmt.Append(nil, a.random.Int()), Since: time.Now()}
	c.Revision = testkit.Value(a.clients[user].Put(a.t.Context(), key, string(c.Value), options...))(a.t).Header.Revision
	a.note(key, c)
}

// write makes every kind of change, in a random order.
func (a *authors) write() {
	t, ctx := a.t, a.t.Context()
	for _, n := range a.random.Perm(28) {
		user, key := authorNames[a.random.IntN(len(authorNames))], authoredKeys[a.random.IntN(len(authoredKeys))]
		client, c := a.clients[user], keyChange{User: user, Since: time.Now()}
		switch n % 7 {
		case 0:
			c.Revision, c.Cause = testkit.Value(client.Delete(ctx, key, clientv3.WithRange("app0")))(t).Header.Revision, "request"
			for _, deleted := range authoredKeys[slices.Index(authoredKeys, key):] {
				a.note(deleted, c)
			}
		case 1, 2:
			c.Value = fmt.Append(nil, "created by a transaction ", n)
			txn := client.Txn(ctx).If(clientv3.Compare(clientv3.Version(key), "=", 0)).Then(clientv3.OpPut(key, string(c.Value)))
			if response := testkit.Value(txn.Commit())(t); response.Succeeded {
				c.Revision = response.Header.Revision
				a.note(key, c)
			}
		case 3:
			lease := testkit.Value(client.Grant(ctx, 600))(t).ID
			a.put(authorNames[0], key, clientv3.WithLease(lease))
			c.Revision, c.Cause = testkit.Value(client.Revoke(ctx, lease))(t).Header.Revision, "lease-revoked"
			a.note(key, c)
		case 4:
			if _, err := a.clients["reader"].Put(ctx, key, "denied"); !errors.Is(err, rpctypes.ErrPermissionDenied) {
				t.Fatalf("a write without permission: %v", err)
			}
		default:
			a.put(user, key)
		}
	}
}

// expire writes a key whose lease then expires.
func (a *authors) expire(key string) {
	client := a.clients["ann"]
	testkit.Retry(a.t, "a key is written before its lease expires", func(context.Context) error {
		c := keyChange{User: "ann", Since: time.Now()}
		lease := testkit.Value(client.Grant(a.t.Context(), 1))(a.t).ID
		put, err := client.Put(a.t.Context(), key, "", clientv3.WithLease(lease))
		if err == nil {
			c.Revision = put.Header.Revision
			a.note(key, c)
		}
		return err
	})
	written := a.record[key][len(a.record[key])-1]
	testkit.Eventually(a.t, "the lease expires", func() bool { return testkit.Value(client.Get(a.t.Context(), key))(a.t).Count == 0 })
	a.note(key, keyChange{Revision: written.Revision + 1, Cause: "lease-ended", Since: written.Since})
}

// check compares the history of each key with the record.
func (a *authors) check(target string, wantGaps int) {
	t := a.t
	t.Helper()
	waitBackup(t, nil, target, a.newest)
	for _, key := range slices.Sorted(maps.Keys(a.record)) {
		var got []keyChange
		gaps := 0
		for line := range strings.Lines(oracle.Kvctl(t).MustRun(t, "history", key, "--backup", target, "-w", "json")) {
			var c keyChange
			testkit.Must(t, json.Unmarshal([]byte(line), &c))
			if c.Change == "gap" {
				gaps++
			} else {
				got = append(got, c)
			}
		}
		want := a.record[key]
		if fmt.Sprint(got) != fmt.Sprint(want) || gaps != wantGaps {
			t.Fatalf("%s has %d gaps, want %d, and the changes\n%v\nwant\n%v", key, gaps, wantGaps, got, want)
		}
		for i, c := range got {
			// How much later than its change a timestamp is depends on the machine's load.
			isTooLate := c.Time.After(time.Now())
			if c.Time.Before(want[i].Since.Add(-time.Second)) || isTooLate || c.Bound != !c.Since.IsZero() {
				t.Errorf("%s: %v has the time %v, since %v, but was requested at %v", key, c, c.Time, c.Since, want[i].Since)
			}
		}
	}
}

func TestHistoryFromABackupMatchesWhoWroteWhat(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	target := "file://" + dir
	hosts := newStaticHosts(t, nil, []string{"one", "two", "three"}, fmt.Sprintf("backup = [%q]", target), "backup-verify = false",
		"heartbeat-interval = 200", "election-timeout = 4000") // A busy machine must not cause an election.
	one, two := hosts[0], hosts[1]
	startHosts(hosts...)
	one.MustKvctl("role", "add", "app")
	one.MustKvctl("role", "grant-permission", "app", "--prefix", "readwrite", "app/")
	for _, name := range append([]string{"root", "reader"}, authorNames...) {
		one.MustKvctl("user", "add", name+":secret")
		if role := map[string]string{"root": "root", "ann": "app", authorNames[1]: "app"}[name]; role != "" {
			one.MustKvctl("user", "grant-role", name, role)
		}
	}
	one.MustKvctl("auth", "enable")
	waitBackup(t, nil, target, one.putKey("early")) // Otherwise the next leader might start a second generation.
	moveLeader(hosts, two)
	a := &authors{
		t: t, random: rand.New(rand.NewPCG(testkit.SeedFrom(t, "KVD_ROBUST_SEED"), 1)),
		clients: map[string]*clientv3.Client{}, record: map[string][]keyChange{},
	}
	a.connect(one)
	a.write()
	a.expire(authoredKeys[0])

	two.Kill() // The next leader uploads what this one has not.
	one.putKey("elected")
	a.write()
	one.MustKvctl("compaction", "--physical", fmt.Sprint(a.newest))
	a.write()
	for _, key := range authoredKeys { // Only a key that exists shows from where a recovered cluster continues.
		a.put("ann", key)
	}
	kept := a.newest
	a.write()
	a.check(target, 0)

	killHosts(one, hosts[2])
	one.KvdCluster("recover", "--from="+target, fmt.Sprint("--revision=", kept))
	for _, changes := range a.record {
		for i := range changes {
			if changes[i].Revision > kept {
				changes[i].Status = "discarded"
			}
		}
	}
	startHosts(one)
	waitBackup(t, nil, target, a.newest+1) // The successor's first snapshot precedes the next writes.
	a.connect(one)
	a.write()
	a.check(target, 1)

	text := oracle.Kvctl(t).MustRun(t, "history", authoredKeys[0], "--backup", target, "--diff")
	testkit.Contains(t, text, `by "ann"`, "expired or was revoked", "gap: changes between ", "\n@@")
	if strings.Contains(text, "\x1b") {
		t.Errorf("a user's name is not escaped: %q", text)
	}
}

func TestReadersOfABackupAgreeWithTheCluster(t *testing.T) {
	t.Parallel()
	target := "file://" + t.TempDir()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{Args: []string{"--backup=" + target, "--backup-verify=false"}})
	client, kvctl, live := m.Client(), oracle.Kvctl(t), "--endpoints="+m.Address()
	waitBackup(t, nil, target, 0)
	for i := range 50 { // several pages
		testkit.Value(client.Put(t.Context(), fmt.Sprintf("app/%d/%d", i%3, i), strings.Repeat("value", 20_000)))(t)
	}
	lease := testkit.Value(client.Grant(t.Context(), 6000))(t).ID
	past := testkit.Value(client.Put(t.Context(), "app/leased", "old", clientv3.WithLease(lease)))(t).Header.Revision
	commands := [][]string{{"ls", "app/"}, {"ls", "--tree"}, {"find", "--values", "old"}, {"get", "--prefix", "app/"}, {"export", "app/1/"}}
	var want []string
	for _, command := range commands {
		want = append(want, kvctl.MustRun(t, append(command, live)...))
	}
	testkit.Value(client.Revoke(t.Context(), lease))(t)
	newest := testkit.Value(client.Put(t.Context(), "app/new", ""))(t).Header.Revision
	testkit.Value(client.Compact(t.Context(), newest))(t)
	waitBackup(t, nil, target, newest)

	from := []string{"--backup", target, "--at", fmt.Sprint(past)}
	for i, command := range commands {
		if got := kvctl.MustRun(t, append(command, from...)...); got != want[i] {
			t.Errorf("%s prints %.500q, want %.500q", command, got, want[i])
		}
	}
	testkit.Contains(t, kvctl.MustRun(t, append(from, "get", "--prefix", "app/", "--limit=1", "--keys-only", "-w", "json")...), `"count":51`)
	export, file := kvctl.MustRun(t, append(from, "export", "app/")...), filepath.Join(t.TempDir(), "export")
	testkit.Contains(t, export, fmt.Sprintf(`"value":"old","lease":"%016x","ttl":6000}`, lease))
	testkit.Must(t, os.WriteFile(file, []byte(export), 0o600))
	const changed = "- app/leased\n+ app/new\n"
	for _, c := range []struct {
		args []string
		want string
	}{
		{append([]string{"diff", "app/", live}, from...), changed},
		{append([]string{"diff", "app/", "app/", "--dest-endpoints", m.Address()}, from...), changed},
		{[]string{"diff", "file:" + file, "app/", "--backup", target}, changed},
		{[]string{"diff", "app/", "file:" + file, "--backup", target}, "+ app/leased\n- app/new\n"},
		{[]string{"diff", "file:" + file, "--backup", target}, "neither side"},
		{[]string{"ls", "--backup", target, "--at", "1w ago"}, "does not cover that point in time"},
		{[]string{"ls", "--backup", "file:///missing", "--at", "2 hrs"}, "'2h ago'"},
		{[]string{"ls", "--backup=", live}, "the value is empty"},
		{[]string{"diff", "app/", "--backup", target, "--at=", live}, "the value is empty"},
		{[]string{"find", "app", "--backup", target, "--rev", "1000"}, "future revision"},
		{[]string{"history", "none", "--backup", target}, "no version of the key"},
	} {
		if got, err := kvctl.Run(t, c.args...); err == nil || !strings.Contains(got, c.want) || strings.Count(got, "Error") > 1 {
			t.Errorf("%s: %v, %q; want %q", c.args, err, got, c.want)
		}
	}
}
