package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/cmd/internal/cli"
	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/backup/restore/putback"
	"kvd/internal/base/terminal"
	"kvd/internal/testkit"
)

// backedUpMember is a member with a continuous backup.
type backedUpMember struct {
	*clientv3.Client
	t                *testing.T
	endpoint, target string
}

// startBackedUp starts a member and waits until its backup has the first snapshot.
func startBackedUp(t *testing.T, more ...string) *backedUpMember {
	m := &backedUpMember{t: t, target: "file://" + t.TempDir()}
	args := flags(t.TempDir(), append(more, "--backup="+m.target, "--backup-verify=false")...)
	m.endpoint = "http://" + launch(t, command(t, nil, args...)).client(t)
	m.Client = dial(t, m.endpoint)
	testkit.Eventually(t, "there is a snapshot", func() bool {
		found, _ := filepath.Glob(strings.TrimPrefix(m.target, "file://") + "/*/snapshot-*")
		return len(found) > 0
	})
	return m
}

// awaitUpload waits until the backup has reached the member's current revision.
func (m *backedUpMember) awaitUpload(keyFile string) {
	m.t.Helper()
	now := testkit.Value(m.Get(boundedContext(m.t), "any"))(m.t)
	keys := testkit.Value(backup.ReadKeys(keyFile))(m.t)
	testkit.Eventually(m.t, "the backup has all", func() bool {
		h, err := backup.Open(m.t.Context(), m.target, keys)
		testkit.Must(m.t, err)
		_, err = restore.NewPlan(m.t.Context(), h, backup.PointInTime{Revision: now.Header.Revision})
		return err == nil
	})
}

func (m *backedUpMember) do(ops ...clientv3.Op) (revision int64) {
	m.t.Helper()
	response := testkit.Value(m.Txn(boundedContext(m.t)).Then(ops...).Commit())(m.t)
	return response.Header.Revision
}

// fill writes the given number of keys with a prefix.
func (m *backedUpMember) fill(prefix string, keys int) (revision int64) {
	for i := 0; i < keys; {
		var ops []clientv3.Op
		for ; i < keys && len(ops) < 100; i++ {
			ops = append(ops, clientv3.OpPut(fmt.Sprintf("%s%03d", prefix, i), "old"))
		}
		revision = m.do(ops...)
	}
	return revision
}

// has checks the values and leases of keys, given as "VALUE LEASE". An empty string means that the
// key must not exist.
func (m *backedUpMember) has(want map[string]string) {
	m.t.Helper()
	for key, want := range want {
		response := testkit.Value(m.Get(boundedContext(m.t), key))(m.t)
		got := ""
		for _, kv := range response.Kvs {
			got = fmt.Sprintf("%s %d", terminal.Cut(string(kv.Value), 10), kv.Lease)
		}
		if got != want {
			m.t.Errorf("%s is %q, want %q", key, got, want)
		}
	}
}

// scriptedInput calls a function and then supplies the input for a prompt.
type scriptedInput struct {
	first  func()
	answer string
}

func (p scriptedInput) Read(b []byte) (int, error) {
	if p.first != nil {
		p.first()
	}
	return copy(b, p.answer), io.EOF
}

// into runs "kvd restore FROM --into" against the member.
func (m *backedUpMember) into(in scriptedInput, from string, more ...string) (output string, status int) {
	var out bytes.Buffer
	t := newTool(&out, &out)
	t.in = in
	status = t.execute(append([]string{"restore", from, "--into", m.endpoint}, more...))
	return out.String(), status
}

func (m *backedUpMember) expect(status int, in scriptedInput, from string, args []string, words ...string) {
	m.t.Helper()
	output, got := m.into(in, from, args...)
	if testkit.Contains(m.t, output, words...); got != status {
		m.t.Errorf("%q: status %d, want %d:\n%s", args, got, status, output)
	}
}

func TestRestoreIntoPutsBackDeletedPrefix(t *testing.T) {
	t.Parallel()
	m := startBackedUp(t)
	for _, id := range []int64{7, 8, 9} {
		_, err := pb.NewLeaseClient(m.ActiveConnection()).LeaseGrant(boundedContext(t), &pb.LeaseGrantRequest{ID: id, TTL: 900})
		testkit.Must(t, err)
		m.do(clientv3.OpPut(fmt.Sprint("app/leased-", id), "old", clientv3.WithLease(clientv3.LeaseID(id))))
	}
	m.fill("app/", 300)
	m.do(clientv3.OpPut("app/\xff\x00", "old"), clientv3.OpPut("app0", "old"))
	revision := m.do(clientv3.OpDelete("app/", clientv3.WithPrefix()), clientv3.OpDelete("app0"))
	testkit.Value(m.Compact(boundedContext(t), revision))(t)
	testkit.Value(m.Revoke(boundedContext(t), 8))(t)
	m.do(clientv3.OpPut("app/001", "new"), clientv3.OpPut("app/added", "new"))
	m.awaitUpload("")
	args := func(more ...string) []string {
		return append([]string{"--before", "deleted app/", "--prefix", "app/"}, more...)
	}

	m.expect(0, scriptedInput{}, m.target, args("--preview"), "302 missing", "1 changed since: left alone", "1 whose lease has ended", "1 added since", "This writes 302 keys")
	m.expect(1, scriptedInput{answer: "no\n"}, m.target, args(), "Type yes", "nothing has been changed")
	m.expect(1, scriptedInput{}, m.target, []string{"--prefix", "none/", "--yes"}, `no key began with "none/"`)
	silent, typing, err := os.Pipe()
	testkit.Must(t, err)
	defer silent.Close()
	defer typing.Close()
	cmd := command(t, nil, append([]string{"restore", m.target, "--into", m.endpoint}, args()...)...)
	cmd.Stdin = silent
	asking := launch(t, cmd)
	asking.awaitLine(t, "This writes")
	if asking.signal(t, os.Interrupt); asking.status(t) != 1 || !strings.Contains(asking.outputText(), "nothing has been changed") {
		t.Errorf("Ctrl-C at the question: %s", asking.outputText())
	}
	m.has(map[string]string{"app/000": ""})

	meanwhile := func() {
		m.do(clientv3.OpPut("app/002", "new"))
		testkit.Value(m.Revoke(boundedContext(t), 9))(t)
	}
	m.expect(0, scriptedInput{meanwhile, "yes\n"}, m.target, args(), "Put back 300 keys", "1 written by another client meanwhile", "1 whose lease has ended meanwhile")
	m.has(map[string]string{
		"app/000": "old 0", "app/001": "new 0", "app/002": "new 0", "app/299": "old 0", "app/\xff\x00": "old 0", "app/added": "new 0", "app0": "",
		"app/leased-7": "old 7", "app/leased-8": "", "app/leased-9": "",
	})
	m.expect(0, scriptedInput{}, m.target, args(), "There is nothing to put back")

	again := func() { m.do(clientv3.OpPut("app/002", "newer")) }
	m.expect(1, scriptedInput{again, "yes\n"}, m.target, args("--overwrite", "--regrant-leases"), "grants 2 leases again", "Put back 3 keys", "another client wrote 1 key during the restore")
	m.has(map[string]string{"app/001": "old 0", "app/002": "newer 0", "app/leased-8": "old 8", "app/leased-9": "old 9"})
	if left, err := m.TimeToLive(boundedContext(t), 8); err != nil || left.GrantedTTL != 900 {
		t.Errorf("the lease: %+v, %v", left, err)
	}

	out, errs, status := runInProcess(append([]string{"restore", m.target, "--into", m.endpoint}, args("--overwrite", "--yes", "-w", "json")...)...)
	var response keysOutput
	if err := json.Unmarshal([]byte(out), &response); err != nil || status != 0 || response.Result.Restored.Count != 1 || response.Revision != revision-1 {
		t.Errorf("status %d, %v:\n%s%s", status, err, out, errs)
	}
}

// saveSnapshot saves a snapshot of the member and returns the file's path.
func (m *backedUpMember) saveSnapshot() string {
	from := testkit.Value(m.Snapshot(boundedContext(m.t)))(m.t)
	defer from.Close()
	content := testkit.Value(io.ReadAll(from))(m.t)
	path := filepath.Join(m.t.TempDir(), "snapshot.db")
	testkit.Must(m.t, os.WriteFile(path, content, 0o600))
	return path
}

func TestRestoreIntoAnotherClusterRespectsItsLimits(t *testing.T) {
	t.Parallel()
	m := startBackedUp(t)
	early := m.fill("app/", 100)
	for i := range 6 {
		m.do(clientv3.OpPut(fmt.Sprint("app/large-", i), strings.Repeat("x", 40_000)))
	}
	m.do(clientv3.OpPut("app/huge", strings.Repeat("x", 1<<20)))
	file := m.saveSnapshot()

	other := startBackedUp(t, "--initial-cluster-token=other", "--max-txn-ops=10", "--max-request-bytes=100000")
	all := []string{"--prefix", "", "--yes"}
	other.expect(1, scriptedInput{}, m.target, all, "the backup belongs to cluster", "--other-cluster")
	other.expect(1, scriptedInput{}, file, all, "a cluster with other members", "--other-cluster")
	other.has(map[string]string{"app/000": ""})
	all = append(all, "--other-cluster")
	other.expect(0, scriptedInput{}, file, append(all, "--revision", fmt.Sprint(early)), "Put back 100 keys")
	other.expect(1, scriptedInput{}, file, all, "Put back 6 keys", "1 too large", `"app/huge"`, "max-request-bytes")
	other.has(map[string]string{"app/099": "old 0", "app/large-5": "xxxxxxxxxx 0", "app/huge": ""})

	m.do(clientv3.OpDelete("app/", clientv3.WithPrefix()))
	m.expect(0, scriptedInput{}, file, []string{"--prefix", "app/", "--yes"}, "Put back 107 keys")
	m.expect(cli.ExitBadArgs, scriptedInput{}, file, []string{"--prefix", "app/", "--before", "deleted app/"}, "is a snapshot")
	m.expect(1, scriptedInput{}, file, []string{"--prefix", "app/", "--revision", "999"}, "contains revisions 1 to")
	content := testkit.Value(os.ReadFile(file))(t)
	content[bytes.Index(content, []byte("xxxxxxxx"))] = 'y'
	testkit.Must(t, os.WriteFile(file, content, 0o600))
	m.expect(1, scriptedInput{}, file, []string{"--prefix", "app/", "--overwrite", "--yes"}, "it was damaged")
}

// unreliableKV calls a function after each transaction. The function can return an error to
// simulate a lost response.
type unreliableKV struct {
	pb.KVClient
	after func() error
}

func (u unreliableKV) Txn(ctx context.Context, r *pb.TxnRequest, o ...grpc.CallOption) (*pb.TxnResponse, error) {
	response, err := u.KVClient.Txn(ctx, r, o...)
	if lost := u.after(); lost != nil {
		return nil, lost
	}
	return response, err
}

func TestRestoreIntoSurvivesLostResponsesAndInterruption(t *testing.T) {
	t.Parallel()
	m := startBackedUp(t)
	m.fill("app/", 300)
	file := m.saveSnapshot()
	deleted := m.do(clientv3.OpDelete("app/", clientv3.WithPrefix()))
	run := func(ctx context.Context, after func() error) (result putback.Result, err error) {
		cluster := putback.NewCluster(m.ActiveConnection())
		cluster.KV = unreliableKV{cluster.KV, after}
		err = restore.ReadSnapshot(file, 0, func(d *restore.Database) error {
			plan, err := putback.Compare(ctx, d, cluster, putback.Options{Prefix: "app/"})
			testkit.Must(t, err)
			result, err = plan.Apply(ctx, nil)
			return err
		})
		return result, err
	}
	ctx, interrupt := context.WithCancel(t.Context())
	if _, err := run(ctx, func() error { interrupt(); return nil }); !errors.Is(err, context.Canceled) {
		t.Errorf("interrupted: %v", err)
	}
	lost := status.Error(codes.Unavailable, "the leader has changed")
	result, err := run(t.Context(), func() (err error) {
		err, lost = lost, nil
		return err
	})
	if err != nil || result.Restored.Count != 300-127 || result.Tried() != result.Restored.Count {
		t.Errorf("%+v, %v", result, err)
	}
	if now, err := m.Get(boundedContext(t), "app/", clientv3.WithPrefix(), clientv3.WithCountOnly()); err != nil || now.Count != 300 || now.Header.Revision != deleted+3 {
		t.Errorf("%+v, %v; want all keys by three transactions", now, err)
	}
}

func TestRestoreIntoUsesPermissionsOfUser(t *testing.T) {
	t.Parallel()
	m := startBackedUp(t, "--bcrypt-cost=4")
	m.fill("app/", 3)
	m.fill("other/", 3)
	file := m.saveSnapshot()
	m.do(clientv3.OpDelete("", clientv3.WithPrefix()))
	check := func(_ any, err error) { testkit.Must(t, err) }
	for _, name := range []string{"root", "app"} {
		check(m.UserAdd(boundedContext(t), name, "secret"))
		check(m.RoleAdd(boundedContext(t), name))
		check(m.UserGrantRole(boundedContext(t), name, name))
	}
	check(m.RoleGrantPermission(boundedContext(t), "app", "app/", "app0", clientv3.PermissionType(clientv3.PermReadWrite)))
	check(m.RoleGrantPermission(boundedContext(t), "app", "other/", "other0", clientv3.PermissionType(clientv3.PermRead)))
	check(m.AuthEnable(boundedContext(t)))
	m.expect(1, scriptedInput{}, file, []string{"--prefix=app/", "--yes"}, "user name is empty", "--user")
	m.expect(1, scriptedInput{}, file, []string{"--prefix=other/", "--yes", "--user=app:secret"}, "Put back 0 keys", "permission denied", "the other 3 keys")
	m.expect(0, scriptedInput{}, file, []string{"--prefix=app/", "--yes", "--user=app:secret"}, "Put back 3 keys")
}

func TestRestoreRejectsFlagsWithoutEffect(t *testing.T) {
	for args, word := range map[string]string{
		"--into x":                          "--into needs --prefix",
		"--into= --prefix a":                "--into is empty",
		"--into x --prefix a --data-dir d":  "--data-dir is for a new member",
		"--into x --prefix a --endpoints y": "use only --into",
		"--prefix a":                        "a new member gets all keys",
		"--overwrite":                       "--overwrite requires --into",
		"--endpoints y":                     "use --into",
		"--into x --prefix a --before gone": "is not a valid change",
		"--preview --at 000001-00000000/5 --generation 000002-00000000": "use only one of them",
	} {
		if _, errs, status := runInProcess(strings.Fields("restore file:///nowhere " + args)...); status != cli.ExitBadArgs || !strings.Contains(errs, word) {
			t.Errorf("%s: status %d, %s", args, status, errs)
		}
	}
}

func TestRestoreReportsStaleBackup(t *testing.T) {
	t.Parallel()
	m := startBackedUp(t)
	for age, want := range map[time.Duration]bool{0: false, 3*time.Hour + time.Minute: true} {
		var errs bytes.Buffer
		tool := newTool(io.Discard, &errs)
		tool.now = func() time.Time { return time.Now().Add(age) }
		status := tool.execute([]string{"restore", m.target, "--data-dir", filepath.Join(t.TempDir(), "data")})
		if status != 0 || strings.Contains(errs.String(), "The backup ends 3 hours ago") != want {
			t.Errorf("after %v: status %d, %s", age, status, &errs)
		}
	}
}

func TestGenerationPromptSelectsByName(t *testing.T) {
	overlap := &backup.OverlapError{Spans: []backup.Span{{Generation: "000002-00000000"}, {Generation: "000001-00000000"}}}
	for typed, want := range map[string]string{"000001-00000000\n": "000001-00000000", "yes\n": "", "": ""} {
		var errs bytes.Buffer
		got, err := promptGeneration(t.Context(), &tool{in: strings.NewReader(typed), errs: &errs}, overlap)
		if testkit.Contains(t, errs.String(), "000002-00000000", "000001-00000000"); got != want || (err == nil) != (want != "") {
			t.Errorf("%q: %q, %v", typed, got, err)
		}
	}
}

func TestCandidatesAreListedWithTheChosenOne(t *testing.T) {
	var found restore.Candidates
	for i := range 10 {
		found.All = append(found.All, restore.Match{Before: backup.PointInTime{Generation: "000001-00000000", Index: uint64(100 - i)}, Changes: 1})
	}
	found.Chosen, found.All[8].Mass, found.All[8].Changes = 8, true, 3000
	var output strings.Builder
	reportFound(&output, restore.Change{Deleted: true}, found)
	lines := strings.Split(strings.TrimSpace(output.String()), "\n")
	if len(lines) != 2+maxCandidates+1 || !strings.HasPrefix(lines[len(lines)-1], "*") {
		t.Fatal(output.String())
	}
	testkit.Contains(t, lines[0], "Found: 3000 keys")
	testkit.Contains(t, lines[2], "1 deleted, ordinary", "--at 000001-00000000/100")
	testkit.Contains(t, lines[len(lines)-1], "3000 deleted, at once", "--at 000001-00000000/92")
}
