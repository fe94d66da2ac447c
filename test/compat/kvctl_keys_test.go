package compat

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// keysShell runs shell commands in which kvctl connects to one server.
type keysShell struct {
	t      *testing.T
	dir    string
	member *oracle.Member
}

func newKeysShell(t *testing.T, server oracle.Binary, o oracle.Options) keysShell {
	t.Helper()
	return keysShell{t, t.TempDir(), oracle.Start(t, server, o)}
}

func (s keysShell) command(script string) *exec.Cmd {
	cmd := exec.CommandContext(s.t.Context(), "sh", "-c", script)
	cmd.Dir = s.dir
	cmd.Env = append(oracle.Environment(), oracle.TimeoutEnv(nil)...)
	cmd.Env = append(cmd.Env, oracle.OneProcessor, "KVCTL="+oracle.Kvctl(s.t).Path, "KVCTL_ENDPOINTS="+s.member.ClientURL, "TMPDIR="+s.dir, "VISUAL=")
	cmd.Args[2] = `kvctl() { "$KVCTL" "$@"; }; ` + script
	return cmd
}

// want runs a script and checks its exit code. The output of both streams must match pattern, in
// which a space stands for any number of spaces.
func (s keysShell) want(script string, code int, pattern string) {
	s.t.Helper()
	cmd := s.command(script)
	out, err := cmd.CombinedOutput()
	if cmd.ProcessState.ExitCode() != code || !regexp.MustCompile(strings.ReplaceAll(pattern, " ", " +")).Match(out) {
		s.t.Fatalf("%s: %v\n%.2000s\nwant exit code %d and %s", script, err, out, code, pattern)
	}
}

func (s keysShell) put(pairs ...string) {
	s.t.Helper()
	c := s.member.Client()
	ctx, cancel := context.WithTimeout(s.t.Context(), 2*time.Minute)
	defer cancel()
	for i := 0; i < len(pairs); i += 2 {
		testkit.Value(c.Put(ctx, pairs[i], pairs[i+1]))(s.t)
	}
}

// contents returns each key's value, followed by the first key that shares its lease.
func (s keysShell) contents() map[string]string {
	s.t.Helper()
	all, firstKeys := map[string]string{}, map[int64]string{0: ""}
	for _, kv := range testkit.Value(s.member.Client().Get(s.t.Context(), "", clientv3.WithPrefix()))(s.t).Kvs {
		if _, known := firstKeys[kv.Lease]; !known {
			firstKeys[kv.Lease] = string(kv.Key)
		}
		all[string(kv.Key)] = string(kv.Value) + " " + firstKeys[kv.Lease]
	}
	return all
}

func TestExportAndImportCarryKubernetesAndBinaryDataBetweenKvdAndEtcd(t *testing.T) {
	t.Parallel()
	from := newKeysShell(t, oracle.UnderTest(t), restored(t, kubernetesSnapshot(t)))
	c := from.member.Client()
	for _, l := range testkit.Value(c.Leases(t.Context()))(t).Leases { // They could expire during the test.
		testkit.Value(c.Revoke(t.Context(), l.ID))(t)
	}
	lease := testkit.Value(c.Grant(t.Context(), 3600))(t).ID
	for i := range 256 {
		b := string([]byte{byte(i)})
		testkit.Value(c.Put(t.Context(), b+"\xff", strings.Repeat(b, i), clientv3.WithLease(lease*clientv3.LeaseID(i%2))))(t)
	}
	from.put("large", strings.Repeat("x", 1536<<10-40)) // fits into a put, but not into a transaction
	want := from.contents()
	from.want(`kvctl get /registry/namespaces/default --decode`, 0, `\nkind: Namespace\n`)
	for _, server := range []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t)} {
		to := newKeysShell(t, server, oracle.Options{Args: []string{"--max-txn-ops=50"}})
		file := filepath.Join(from.dir, "all.jsonl")
		from.want(`kvctl export '' >all.jsonl`, 0, `^$`)
		to.want(`cat `+file+` | kvctl import -`, 0, fmt.Sprintf(`^%d created, 0 overwritten, 0 unchanged\n$`, len(want)))
		to.want(`kvctl import `+file, 0, fmt.Sprintf(`^0 created, 0 overwritten, %d unchanged\n$`, len(want)))
		to.want(`kvctl diff file:`+file+` '' && kvctl diff '' '' --dest-endpoints `+from.member.ClientURL, 0, `^$`)
		if got := to.contents(); len(want) < 1000 || !maps.Equal(got, want) {
			t.Fatalf("the %d keys in %s differ from the %d exported", len(got), server.Name, len(want))
		}
		from = to
	}
}

func TestKeyCommandsWorkWithEveryServer(t *testing.T) {
	t.Parallel()
	for name, server := range map[string]func(testing.TB) oracle.Binary{
		"kvd": oracle.UnderTest, "etcd": oracle.Etcd, "etcd-3.5": oracle.Etcd35Latest, "etcd-3.6": oracle.Etcd36,
		"etcd-3.4": func(t testing.TB) oracle.Binary { return oracle.DebianEtcd(t, "3.4") },
		"proxy": func(t testing.TB) oracle.Binary {
			bin := oracle.Kvd(t)
			bin.ProxyPath = bin.Path
			return bin
		},
	} {
		t.Run(name, func(t *testing.T) {
			testkit.LongIf(t, name == "etcd-3.5" || name == "etcd-3.6")
			start := oracle.Start
			if name == "etcd-3.4" {
				start = oracle.Launch // It has no /readyz, so the first put waits for it.
			}
			s := keysShell{t, t.TempDir(), start(t, server(t), oracle.Options{Args: []string{"--bcrypt-cost=4"}})}
			s.put("app/a", "1", "app/a", "2", "app/db/host", "h", "app/db/\x1b", "port", "other", "o") // revisions 2 to 6
			s.want(`kvctl ls app/`, 0, `^ 6 B app/a\n 2 keys 24 B app/db/\n$`)
			s.want(`kvctl ls --tree`, 0, `^app/\n a \(6 B\)\n db/\n \\x1b \(12 B\)\n host \(12 B\)\nother \(6 B\)\n$`)
			s.want(`kvctl find -i HOST; kvctl find --values --regexp '^po'; kvctl find nothing`, 1, `^app/db/host\napp/db/\\x1b\n$`)
			s.want(`kvctl diff app/ app/ --rev 2`, 1, `^~ app/a\n\+ app/db/\\x1b\n\+ app/db/host\n$`)
			s.want(`kvctl del app/a; kvctl put app/a 3; kvctl history app/a --diff`, 0,
				`(?s)revision 2 created.*revision 3 changed.*\n-1\n\+2\nrevision 7 deleted.*revision 8 created 6 B 3\n`)
			s.want(`{ kvctl compaction 4; kvctl del app/a; kvctl put other p; } >log; kvctl history app/a`, 0,
				`^revision 4 changed 6 B 2 \(unchanged since 3\)\nrevision 7 deleted\nrevision 8 created 6 B 3\nrevision 9 deleted\n$`)
			s.want(`for r in $(kvctl history app/a | grep -v deleted | cut -d' ' -f2); do kvctl get app/a --rev $r --raw; done`, 0, `^23$`)
			s.want(`kvctl history app/a -w json`, 0, `^{.*"revision":"3",.*"readable_revision":"4"`)
			s.want(`kvctl history app/db/host`, 0, `^revision 4 created 12 B h\n$`)
			s.want(`kvctl export app/ --rev 2`, 1, `revision 2 was compacted`)
			checkLocks(s)
			s.want(`set -e; kvctl user add root:r; kvctl user grant-role root root; kvctl user add u:p; kvctl role add r; kvctl user grant-role u r
				kvctl role grant-permission r --prefix readwrite app/; kvctl auth enable`, 0, ``)
			s.want(`kvctl --user u:p ls`, 0, `^Warning: showing only.*\n 2 keys 24 B app/\n$`)
			s.want(`kvctl --user u:p export ''`, 1, `permission denied`)
			s.want(`echo p | kvctl --user u export app/db/ >db.jsonl; kvctl --user u:p import db.jsonl --prefix app/ --dest-prefix app/copy/`, 0, `2 created`)
			s.want(`kvctl --user u:p diff file:db.jsonl app/copy/db/ && kvctl --user u:p history app/db/host`, 0, `^revision 4 `)
		})
	}
}

func checkLocks(s keysShell) {
	s.t.Helper()
	c := s.member.Client()
	var leases []clientv3.LeaseID
	for range 2 {
		leases = append(leases, testkit.Value(c.Grant(s.t.Context(), 3000))(s.t).ID)
	}
	for _, i := range []int{1, 0} { // The holder does not have the first key.
		testkit.Value(c.Put(s.t.Context(), fmt.Sprintf("jobs/nightly/%x", leases[i]), "", clientv3.WithLease(leases[i])))(s.t)
	}
	testkit.Value(c.Put(s.t.Context(), "jobs/worker", "", clientv3.WithLease(leases[0])))(s.t)
	s.want(`kvctl locks`, 0, fmt.Sprintf(`^LOCK.*\njobs/nightly holder %016x \d+m\d+s\s+jobs/nightly waiter 1 %016x \d+m\d+s\s+$`, leases[1], leases[0]))

	// These two wait for a lock with a longer name, and for an ordinary key.
	testkit.Value(c.Put(s.t.Context(), "tasks/config", "1"))(s.t)
	for _, name := range []string{"jobs", "tasks"} {
		testkit.Value(c.Put(s.t.Context(), fmt.Sprintf("%s/%x", name, leases[0]), "", clientv3.WithLease(leases[0])))(s.t)
	}
	s.want(`kvctl locks jobs`, 0, fmt.Sprintf(`^LOCK.*\njobs blocked by jobs/nightly/%x %016[1]x .*\njobs waiter 1 %016x .*\njobs/nightly holder `, leases[1], leases[0]))
	s.want(fmt.Sprintf(`kvctl locks tasks/%x`, leases[0]), 0, `^$`)
	s.want(`kvctl locks tasks`, 0, `^LOCK.*\ntasks blocked by tasks/config .*\ntasks waiter 1 `)
}

func TestImportWritesNothingUnlessItCanWriteEverything(t *testing.T) {
	t.Parallel()
	for _, server := range []oracle.Binary{oracle.UnderTest(t), oracle.Etcd(t)} {
		s := newKeysShell(t, server, oracle.Options{})
		s.put("z", "old")
		file := func(last string) {
			testkit.Must(t, os.WriteFile(filepath.Join(s.dir, "f"), []byte(`{"key":"a","value":"1"}`+"\n"+last), 0o600))
		}
		file(`{"key":"b"`)
		s.want(`kvctl import f`, 3, `f: line 2: the file is truncated`)
		for _, size := range []int{1600 << 10, 3 << 20} { // above the limits of the server and of gRPC
			file(`{"key":"big","value":"` + strings.Repeat("x", size) + `"}`)
			s.want(`kvctl import f`, 1, `No keys were written.\nError: line 2: the key "big" .* too large`)
		}
		file(`{"key":"z","value":"new"}` + "\n" + `{"key":"gone","value":"","lease":"7","ttl":0}`)
		s.want(`kvctl import f`, 1, `line 2: the key "z" exists with a different value`)
		s.want(`kvctl import f --overwrite --dry-run`, 0, `^\+ a\n~ z\nDry run: 1 created, 1 overwritten, 0 unchanged, 1 skipped`)
		s.want(`kvctl get '' --prefix -w fields`, 0, `"Revision" : 2\n`)
		s.want(`kvctl import f --overwrite; kvctl get '' --prefix`, 0, `\na\n1\nz\nnew\n$`)
		s.want(`kvctl get z -w json | kvctl import - --dest-prefix copy/; kvctl get copy/z --raw`, 0, `\nnew$`)
		s.want(`kvctl get z --keys-only -w json | kvctl import - --overwrite`, 1, `would erase the value of "z"`)
		s.want(`kvctl put held 1 --lease $(kvctl lease grant 3000 | cut -d' ' -f2); kvctl get '' --prefix -w json >leased`, 0, `OK`)
		s.want(`kvctl import leased --dest-prefix all/`, 3, `no TTL for the lease of the key "held"`)
		s.want(`kvctl import leased --prefix z; kvctl del held`, 0, `1 unchanged`)
		s.want(`kvctl export copy/ | sed s,copy/z,moved/z, >edited; kvctl del copy/z; kvctl diff file:edited ''`, 1, `moved/z`)
		s.want(`kvctl diff f ''`, 2, `write file:f or prefix:f`)
		s.want(`kvctl diff a a --dest-endpoints ''`, 2, `--dest-endpoints is empty`)
		s.want(`kvctl diff a a --dest-user u:p`, 2, `--dest-endpoints is empty or missing`)
		s.want(`kvctl diff a a --rev -1`, 2, `-1 is not a revision`)
		s.want(`kvctl diff a b --nonsense`, 2, `unknown flag`)
	}
}

func TestADryRunOfAnImportRaisesNoAlarm(t *testing.T) {
	t.Parallel()
	for _, server := range []oracle.Binary{oracle.UnderTest(t), oracle.Etcd(t)} {
		s := newKeysShell(t, server, oracle.Options{Args: []string{"--quota-backend-bytes=1000000"}})
		entry := `{"key":"big","value":"` + strings.Repeat("x", 1<<20) + `"}`
		testkit.Must(t, os.WriteFile(filepath.Join(s.dir, "f"), []byte(entry), 0o600))
		s.want(`kvctl import f --dry-run`, 0, `Dry run: 1 created`)
		s.want(`kvctl alarm list; kvctl put small 1`, 0, `^OK\n$`)
	}
}

func TestAnEmptySelectionIsNotASuccess(t *testing.T) {
	t.Parallel()
	s := newKeysShell(t, oracle.UnderTest(t), oracle.Options{})
	s.want(`echo '[{"key":"cfg/host","flags":0,"value":"ZGI="}]' >consul.json; echo host=db >.env; echo host=db >a:b`, 0, ``)
	s.want(`kvctl diff file:consul.json prod/cfg/`, 2, `no key in the file has the prefix "prod/cfg/"; its first key is "cfg/host"`)
	s.want(`kvctl diff /cfg/ file:consul.json`, 2, `no key in the file has the prefix "/cfg/"`)
	for _, sides := range []string{"old.jsonl new.jsonl", "old.yaml new.yaml", "empty/ exports/monday"} {
		s.want(`kvctl diff `+sides, 2, `nothing to compare`)
	}
	s.want(`kvctl diff file:consul.json:cfg/ prod/cfg/`, 1, `^- cfg/host\n$`)
	s.want(`kvctl export prod/ >empty.jsonl`, 0, `the export is empty`)
	s.want(`kvctl import consul.json --prefix prod/`, 3, `no key has the prefix "prod/"`)
	for _, text := range []string{`{"header":{"revision":2},"count":1}`, `{"header":{"revision":2},"succeeded":true}`, `{}`, `{"header":{"title":"t"}}`, `# comment`} {
		s.want(`echo '`+text+`' | kvctl import -`, 3, `standard input has no keys`)
		s.want(`echo '`+text+`' | kvctl diff file:- prod/`, 2, `file:- has no keys`)
	}
	s.want(`kvctl import .env --dest-prefix prod/cfg/ --dry-run -w json`, 0, `^{"created":1,.*"keys":\[{"key":"prod/cfg/host","change":"added"}\]}\n$`)
	s.want(`kvctl import .env --dest-prefix prod/cfg/`, 0, `^1 created`)
	s.want(`kvctl diff file:consul.json:cfg/ prod/cfg/ && kvctl diff file:-: prod/cfg/ <.env && kvctl diff file:a:b file:.env`, 0, `^$`)
	s.want(`kvctl diff file:empty.jsonl prod/`, 1, `^\+ prod/cfg/host\n$`)
	s.want(`kvctl get prod/cfg/host -w json | sed 's/.*\("key":"[^"]*"\).*/{\1,"value":""}/' | kvctl import - --dry-run`, 0, `keys look like base64`)
	s.want(`echo '[{"key":"t/1","value":"","ttl":1000},{"key":"t/2","value":"","ttl":9000}]' | kvctl import -; kvctl lease list`, 0, `found 2 leases`)
}

func TestInterruptedImportReportsWhatItWroteAndCanBeRepeated(t *testing.T) {
	t.Parallel()
	s := newKeysShell(t, oracle.Kvd(t), oracle.Options{Args: []string{"--bcrypt-cost=4"}})
	const keys = 3000
	var text bytes.Buffer
	for i := range keys {
		fmt.Fprintf(&text, `{"key":"k%d","value":"v"}`+"\n", i)
	}
	testkit.Must(t, os.WriteFile(filepath.Join(s.dir, "f"), text.Bytes(), 0o600))
	s.want(`set -e; kvctl user add root:r; kvctl user grant-role root root; kvctl user add u:p; kvctl role add r; kvctl user grant-role u r
		kvctl role grant-permission r --prefix readwrite k; kvctl role limit r writes-per-second=20; kvctl auth enable`, 0, ``)
	root := oracle.NewClient(t, clientv3.Config{Endpoints: []string{s.member.ClientURL}, Username: "root", Password: "r"})
	var out bytes.Buffer
	cmd := s.command(`exec "$KVCTL" --user u:p import f`)
	cmd.Stderr = &out
	testkit.Must(t, cmd.Start())
	<-root.Watch(t.Context(), "k", clientv3.WithPrefix(), clientv3.WithRev(1))
	testkit.Must(t, cmd.Process.Signal(os.Interrupt))
	err := cmd.Wait()
	written := testkit.Value(root.Get(t.Context(), "k", clientv3.WithPrefix(), clientv3.WithCountOnly()))(t).Count
	if cmd.ProcessState.ExitCode() != 5 || !strings.Contains(out.String(), fmt.Sprintf("incomplete: %d created", written)) {
		t.Fatalf("%v after %d keys: %s", err, written, &out)
	}
	s.want(`kvctl --user root:r import f`, 0, fmt.Sprintf(`^%d created, 0 overwritten, %d unchanged`, keys-written, written))
	s.want(`kvctl --user root:r role limit r keys=1; echo '{"key":"kk","value":"v"}' | kvctl --user u:p import -`, 1, `Error: etcdserver: the limit keys=1`)
}

func TestImportIntoAnEmptyRangeKeepsAKeyThatIsWrittenMeanwhile(t *testing.T) {
	t.Parallel()
	s := newKeysShell(t, oracle.Kvd(t), oracle.Options{Args: []string{"--bcrypt-cost=4"}})
	var text bytes.Buffer
	for i := range 3000 {
		fmt.Fprintf(&text, `{"key":"k%04d","value":"v"}`+"\n", i)
	}
	testkit.Must(t, os.WriteFile(filepath.Join(s.dir, "f"), text.Bytes(), 0o600))
	s.want(`set -e; kvctl user add root:r; kvctl user grant-role root root; kvctl user add u:p; kvctl role add r; kvctl user grant-role u r
		kvctl role grant-permission r --prefix readwrite k; kvctl role limit r writes-per-second=20; kvctl auth enable`, 0, ``)
	root := oracle.NewClient(t, clientv3.Config{Endpoints: []string{s.member.ClientURL}, Username: "root", Password: "r"})
	var out bytes.Buffer
	cmd := s.command(`exec "$KVCTL" --user u:p import f`)
	cmd.Stderr = &out
	testkit.Must(t, cmd.Start())
	<-root.Watch(t.Context(), "k", clientv3.WithPrefix(), clientv3.WithRev(1))
	testkit.Value(root.Put(t.Context(), "k2990", "theirs"))(t)
	s.want(`kvctl --user root:r role limit r writes-per-second=1000000`, 0, ``)
	if err := cmd.Wait(); err == nil || !strings.Contains(out.String(), `"k2990" exists with a different value`) {
		t.Errorf("%v: %s", err, &out)
	}
	s.want(`kvctl --user root:r get k2990 --raw`, 0, `^theirs$`)
}

func TestExportContinuesWhenOneEndpointStopsResponding(t *testing.T) {
	t.Parallel()
	s := newKeysShell(t, oracle.Kvd(t), oracle.Options{})
	s.put("k", "v")
	var unanswered atomic.Int64
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		unanswered.Add(1)
		<-stream.Context().Done()
		return stream.Context().Err()
	}))
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	var serving sync.WaitGroup
	serving.Go(func() { _ = server.Serve(l) })
	defer serving.Wait()
	defer server.Stop()
	script := fmt.Sprintf(`KVCTL_ENDPOINTS=%s,http://%s KVCTL_COMMAND_TIMEOUT=4s "$KVCTL" export k`, s.member.ClientURL, l.Addr())
	for try := 0; try < 50 && unanswered.Load() == 0; try++ { // The client may finish before it has connected to both.
		s.want(script, 0, `"keys":1`)
	}
	if unanswered.Load() == 0 {
		t.Error("no request went to the endpoint that does not respond")
	}
}

func TestAUserListsAReadablePrefixThroughANamespace(t *testing.T) {
	t.Parallel()
	s := newKeysShell(t, oracle.Kvd(t), oracle.Options{Args: []string{"--bcrypt-cost=4"}})
	proxy := proxyBefore(t, s.member, oracle.Options{Name: "proxy", Args: []string{"--proxy-namespace=ns/"}})
	s.put("ns/a/key", "v")
	s.want(`set -e; kvctl user add root:r; kvctl user grant-role root root; kvctl user add u:p; kvctl role add r; kvctl user grant-role u r
		kvctl role grant-permission r --prefix read ns/a/; kvctl auth enable`, 0, ``)
	s.want(`KVCTL_ENDPOINTS=`+proxy.ClientURL+` "$KVCTL" --user u:p ls a/`, 0, `B a/key\n$`)
}

func TestEditKeepsALeaseThatHasKeysOfOtherUsers(t *testing.T) {
	t.Parallel()
	s := newKeysShell(t, oracle.Kvd(t), oracle.Options{Args: []string{"--bcrypt-cost=4"}})
	s.want(`set -e; lease=$(kvctl lease grant 3000 | cut -d' ' -f2); kvctl put mine old --lease $lease; kvctl put theirs old --lease $lease
		kvctl user add root:r; kvctl user grant-role root root; kvctl user add u:p; kvctl role add r; kvctl user grant-role u r
		kvctl role grant-permission r readwrite mine; kvctl auth enable`, 0, ``)
	s.want(`EDITOR='echo new >' kvctl --user u:p edit mine; kvctl --user root:r export mine`, 0, `"value":"new","lease"`)
}

func TestEditAndExactBytes(t *testing.T) {
	t.Parallel()
	s := newKeysShell(t, oracle.UnderTest(t), oracle.Options{})
	s.want(`printf 'a\0\377\n' >in; kvctl put bin --file in; kvctl get bin --raw | cmp - in`, 0, `^OK\n$`)
	s.want(`head -c 3000000 /dev/zero | kvctl put big --file -`, 128, `exceeds the request size limit of 2097152 bytes`)
	s.want(`: >empty; kvctl put e --file empty; kvctl get e --raw; kvctl get missing --raw`, 1, `^OK\nError: the key does not exist\n$`)
	s.want(`KVCTL_ENDPOINTS=https://${KVCTL_ENDPOINTS#*//} KVCTL_COMMAND_TIMEOUT=10s "$KVCTL" ls`, 1, `handshake`)
	s.want(`EDITOR=true kvctl edit bin`, 1, `the value is binary`)
	s.want(`kvctl put k blue --lease $(kvctl lease grant 3000 | cut -d' ' -f2); EDITOR='echo blue >' kvctl edit k`, 0, `No changes`)
	s.want(`EDITOR='echo green >' kvctl edit k; kvctl export k`, 0, `"value":"green","lease"`)
	s.want(`EDITOR='echo new >' kvctl edit n; kvctl get n --raw`, 0, `^OK\nnew$`)
	s.want(`kvctl put j '{}'; EDITOR='echo { >' kvctl edit j; kvctl get j --raw`, 0, `no longer valid JSON \(line 1: .*\nOK\n{$`)
	s.want(`EDITOR=false kvctl edit k; ls`, 0, `the editor "false" failed.*\nempty\nin\n$`)
	s.want(`EDITOR='"$KVCTL" put k theirs; echo mine >' kvctl edit k`, 1, `another client changed .* your edit is in `)
	s.want(`kvctl get k --raw; cat kvctl-edit-*/value; stat -c ' %a' kvctl-edit-*`, 0, `^theirsmine 700\n$`)
	for typed, meant := range map[string]string{"rm": "del", "delete": "del", "list": "ls", "health": "endpoint health"} {
		s.want(`kvctl `+typed+` k`, 1, `did you mean "kvctl `+meant+`"`)
	}
}

func TestTheExportOfAnEmptyPrefixIsValidInput(t *testing.T) {
	t.Parallel()
	s := newKeysShell(t, oracle.UnderTest(t), oracle.Options{})
	for _, export := range []string{`kvctl export app/`, `kvctl get app/ --prefix -w json`, `echo '[]'`} {
		s.want(export+` 2>log | tee f | kvctl import -`, 0, `^0 created, 0 overwritten, 0 unchanged\n$`)
		s.want(`kvctl import f --prefix app/ --dest-prefix copy/ --overwrite --dry-run`, 0, `^Dry run: 0 created`)
		s.want(`kvctl diff app/ file:f && kvctl diff file:- copy/ <f && kvctl diff file:f file:f`, 0, `^$`)
	}
	s.want(`kvctl diff app/ copy/ && kvctl diff a.json a.json --rev 1 && kvctl diff prefix:a.json prefix:b.json`, 0, `^$`)
	s.want(`kvctl export app/ --rev 99 | kvctl import -`, 3, `the file is empty`)
	s.want(`kvctl export app/ | head -1 | kvctl diff file:- app/`, 2, `no trailer`)
}
