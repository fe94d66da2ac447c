// Package formats_test checks that kvd opens, whole, what the first version of each stored format wrote.
// ../testdata/formats/README.md says how the fixtures were made.
package formats_test

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const fixtures = "../testdata/formats"

// compactRevision is the revision at which the workload compacts.
const compactRevision = 4

// The results of the workload, which is in the README.
const (
	workloadHistory = `at 4: "app/a" = "1", create 4, mod 4, version 1, lease 0
at 4: "compacted" = "new", create 2, mod 3, version 2, lease 0
PUT "app/a" = "2", create 4, mod 5, version 2, lease 0
PUT "gone" = "soon", create 6, mod 6, version 1, lease 0
DELETE "gone" = "", create 0, mod 7, version 0, lease 0
PUT "app/b" = "3", create 8, mod 8, version 1, lease 0
PUT "empty" = "", create 8, mod 8, version 1, lease 0
PUT "bin\xff\x00" = "\x00\xff\n\x80", create 9, mod 9, version 1, lease 0
PUT "leased" = "held", create 10, mod 10, version 1, lease 1
PUT "revoked" = "held", create 11, mod 11, version 1, lease 3
DELETE "revoked" = "", create 0, mod 12, version 0, lease 0
`
	workloadKeys = `"app/a" = "2", create 4, mod 5, version 2, lease 0
"app/b" = "3", create 8, mod 8, version 1, lease 0
"bin\xff\x00" = "\x00\xff\n\x80", create 9, mod 9, version 1, lease 0
"compacted" = "new", create 2, mod 3, version 2, lease 0
"empty" = "", create 8, mod 8, version 1, lease 0
"leased" = "held", create 10, mod 10, version 1, lease 1
`
	workloadLeases = `lease 1: TTL 1000000000, keys ["leased"]
lease 2: TTL 2000000000, keys []
`
	workloadUsers = `enabled: true
user alice: [app]
user certified: [app]
user root: [root]
role app
  READWRITE "app/" to "app0"
  READ "empty" to ""
role root
`
)

// contents describes what clients can read from a member.
type contents struct{ history, keys, leases, users, alarms string }

func workload() contents {
	return contents{history: workloadHistory, keys: workloadKeys, leases: workloadLeases, users: workloadUsers}
}

// unpack extracts a fixture into a temporary directory, and returns that.
func unpack(t *testing.T, name string) string {
	t.Helper()
	dir := t.TempDir()
	in := tar.NewReader(testkit.Value(gzip.NewReader(strings.NewReader(testkit.Read(t, filepath.Join(fixtures, name)))))(t))
	for {
		header, err := in.Next()
		if errors.Is(err, io.EOF) {
			return dir
		}
		testkit.Must(t, err)
		path := filepath.Join(dir, header.Name)
		if header.Typeflag == tar.TypeDir {
			testkit.Must(t, os.MkdirAll(path, 0o700))
			continue
		}
		// The WAL and the database end in megabytes of preallocated zeros, which become a hole.
		testkit.Must(t, os.WriteFile(path, bytes.TrimRight(testkit.Value(io.ReadAll(in))(t), "\x00"), 0o600))
		testkit.Must(t, os.Truncate(path, header.Size))
	}
}

// start starts the member whose data is in dir/data. The fixtures' peer URLs are Unix sockets in the working directory
// of the process, so that it cannot reach another server.
func start(t *testing.T, dir string, args ...string) *oracle.Member {
	t.Helper()
	return oracle.Start(t, oracle.Kvd(t), oracle.Options{
		Name: "one", DataDir: filepath.Join(dir, "data"), PeerURL: "unix://one:2380", Args: args,
	})
}

func login(t *testing.T, m *oracle.Member, user, password string) *clientv3.Client {
	t.Helper()
	return oracle.NewClient(t, clientv3.Config{Endpoints: []string{m.ClientURL}, Username: user, Password: password})
}

func asRoot(t *testing.T, m *oracle.Member) *clientv3.Client {
	t.Helper()
	return login(t, m, "root", "secret")
}

func compare(t *testing.T, what, got, want string) {
	t.Helper()
	if got != want {
		t.Errorf("%s:\n%s\nwant:\n%s", what, got, want)
	}
}

// check compares all contents of a member.
func check(t *testing.T, m *oracle.Member, want contents) {
	t.Helper()
	c := asRoot(t, m)
	compare(t, "history", history(t, c), want.history)
	compare(t, "keys", keys(t, c, "", 0), want.keys)
	compare(t, "leases", leases(t, c), want.leases)
	compare(t, "users", users(t, c), want.users)
	compare(t, "alarms", alarms(t, c), want.alarms)

	alice := login(t, m, "alice", "wonder")
	testkit.Value(alice.Get(t.Context(), "app/a"))(t)
	if _, err := alice.Get(t.Context(), "leased"); !errors.Is(err, rpctypes.ErrPermissionDenied) {
		t.Errorf("alice reads a key outside her role: %v", err)
	}
}

func describe(kv *mvccpb.KeyValue) string {
	return fmt.Sprintf("%q = %q, create %d, mod %d, version %d, lease %x\n",
		kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
}

// keys describes all keys at a revision, and starts each line with the label.
func keys(t *testing.T, c *clientv3.Client, label string, revision int64) string {
	t.Helper()
	var b strings.Builder
	for _, kv := range testkit.Value(c.Get(t.Context(), "", clientv3.WithPrefix(), clientv3.WithRev(revision)))(t).Kvs {
		b.WriteString(label + describe(kv))
	}
	return b.String()
}

// history describes the keys at compactRevision, and all later events.
func history(t *testing.T, c *clientv3.Client) string {
	t.Helper()
	if _, err := c.Get(t.Context(), "compacted", clientv3.WithRev(compactRevision-1)); !errors.Is(err, rpctypes.ErrCompacted) {
		t.Errorf("a read below the compaction returns the error %v", err)
	}
	var b strings.Builder
	b.WriteString(keys(t, c, fmt.Sprintf("at %d: ", compactRevision), compactRevision))
	last := testkit.Value(c.Get(t.Context(), "any"))(t).Header.Revision
	responses := c.Watch(t.Context(), "", clientv3.WithPrefix(), clientv3.WithRev(compactRevision+1))
	for seen := int64(compactRevision); seen < last; {
		response := testkit.Receive(t, "the history", responses)
		if len(response.Events) == 0 {
			t.Fatalf("the history ends at revision %d of %d: %v", seen, last, response.Err())
		}
		for _, e := range response.Events {
			b.WriteString(e.Type.String() + " " + describe(e.Kv))
			seen = e.Kv.ModRevision
		}
	}
	return b.String()
}

func leases(t *testing.T, c *clientv3.Client) string {
	t.Helper()
	var lines []string
	for _, l := range testkit.Value(c.Leases(t.Context()))(t).Leases {
		r := testkit.Value(c.TimeToLive(t.Context(), l.ID, clientv3.WithAttachedKeys()))(t)
		slices.SortFunc(r.Keys, bytes.Compare)
		lines = append(lines, fmt.Sprintf("lease %x: TTL %d, keys %q\n", r.ID, r.GrantedTTL, r.Keys))
	}
	slices.Sort(lines)
	return strings.Join(lines, "")
}

func users(t *testing.T, c *clientv3.Client) string {
	t.Helper()
	var b strings.Builder
	fmt.Fprintf(&b, "enabled: %t\n", testkit.Value(c.AuthStatus(t.Context()))(t).Enabled)
	for _, name := range testkit.Value(c.UserList(t.Context()))(t).Users {
		fmt.Fprintf(&b, "user %s: %v\n", name, testkit.Value(c.UserGet(t.Context(), name))(t).Roles)
	}
	for _, name := range testkit.Value(c.RoleList(t.Context()))(t).Roles {
		fmt.Fprintf(&b, "role %s\n", name)
		if name == "root" { // Its permission is not stored.
			continue
		}
		for _, p := range testkit.Value(c.RoleGet(t.Context(), name))(t).Perm {
			fmt.Fprintf(&b, "  %v %q to %q\n", p.PermType, p.Key, p.RangeEnd)
		}
	}
	return b.String()
}

func alarms(t *testing.T, c *clientv3.Client) string {
	t.Helper()
	var b strings.Builder
	for _, a := range testkit.Value(c.AlarmList(t.Context()))(t).Alarms {
		fmt.Fprintf(&b, "%v on %x\n", a.Alarm, a.MemberID)
	}
	return b.String()
}

// members omits the client URLs, which each start replaces.
func members(t *testing.T, c *clientv3.Client) string {
	t.Helper()
	var b strings.Builder
	list := testkit.Value(c.MemberList(t.Context()))(t)
	fmt.Fprintf(&b, "cluster %x\n", list.Header.ClusterId)
	for _, m := range list.Members {
		fmt.Fprintf(&b, "member %x %q at %v, learner %t\n", m.ID, m.Name, m.PeerURLs, m.IsLearner)
	}
	return b.String()
}
