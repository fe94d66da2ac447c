package main

import (
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/backup"
	"kvd/internal/backup/restore"
	"kvd/internal/bootstrap"
	"kvd/internal/client/apiclient"
	"kvd/internal/client/support"
	"kvd/internal/pki"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
	"kvd/internal/transport/listen"
)

// newPair returns the hosts of a two-member cluster that has the key "greeting". Only the first host
// has the CA keys.
func newPair(t *testing.T) (one, two *testHost) {
	t.Helper()
	one, two = newServiceHost(t, "one"), newServiceHost(t, "two")
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))
	one.becomeOnlySigner(t)
	wantExit(t, two.operatorCommand(t, "join", token), 0)
	testkit.Value(one.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	two.wantGreeting(t)
	return one, two
}

func (h *testHost) becomeOnlySigner(t *testing.T) {
	t.Helper()
	status, text, err := apiclient.AskLocal(t.Context(), h.socket(), http.MethodPut, "/policy", map[string]string{"signers": "one"})
	if err != nil || status != http.StatusOK {
		t.Fatalf("set the policy: %d %s, %v", status, text, err)
	}
}

func (h *testHost) clusterID(t *testing.T) string {
	t.Helper()
	return member.ClusterID(testkit.Value(wal.IdentityOf(filepath.Join(h.data(), "member", "wal")))(t).Cluster).String()
}

func TestRecoverAfterQuorumLoss(t *testing.T) {
	t.Parallel()
	one, two := newPair(t)
	wantExit(t, two.operatorCommand(t, "recover", "--yes"), 78, "nothing was changed", "quorum")
	wantExit(t, newServiceHost(t, "empty").operatorCommand(t, "recover", "--yes"), 78, "contains no data", "--from")
	one.service(t, "stop")
	wantExit(t, one.operatorCommand(t, "recover", "--yes"), 78, "this member and the running members are a quorum")
	wantExit(t, two.operatorCommand(t, "recover", "--yes", "--dry-run"), 1, "unknown flag: --dry-run")
	wantExit(t, two.operatorCommand(t, "recover"), 1, "one at https://", "does not respond", "are lost", "a new CA will be created", "use --yes")

	two.address = "127.0.0.2"
	wantExit(t, two.operatorCommand(t, "recover", "--yes"), 0, "echo kvd1-")
	two.wantGreeting(t)
	token := tokenWord.FindString(wantExit(t, two.operatorCommand(t, "recover"), 0, "already has the only member"))
	three := newServiceHost(t, "three")
	wantExit(t, three.operatorCommand(t, "join", token), 0, "The cluster has 2 members")
	three.wantGreeting(t)
	wantExit(t, two.operatorCommand(t, "recover", "--yes"), 78, "nothing was changed")
}

func TestRecoveryWarnsOfTheSurvivorsCorruptAlarm(t *testing.T) {
	t.Parallel()
	one := newServiceHost(t, "one")
	wantExit(t, one.operatorCommand(t, "create"), 0)
	id := testkit.Value(wal.IdentityOf(filepath.Join(one.data(), "member", "wal")))(t).Member
	alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, MemberID: id, Alarm: pb.AlarmType_CORRUPT}
	testkit.Value(pb.NewMaintenanceClient(one.client(t).ActiveConnection()).Alarm(boundedContext(t), alarm))(t)
	wantExit(t, one.recoverOffline(t), 0, "this member has a CORRUPT alarm")
	one.service(t, "stop")
	wantExit(t, one.recoverOffline(t), 0, "this member has a CORRUPT alarm")
}

// The old member rejects the new CA, so it cannot dial the recovered one.
func TestOldMemberDetectsRemovalDespiteNewCA(t *testing.T) {
	t.Parallel()
	one, two := newPair(t)
	one.service(t, "stop")
	wantExit(t, two.operatorCommand(t, "recover", "--yes"), 0, "a new CA will be created")
	_ = exec.CommandContext(boundedContext(t), one.systemctl(), "start", "kvd").Run() // The member never becomes ready.
	one.wantLogged(t, "the removal was reported by two")
}

// During a migration, the peer port also trusts the former CA, which may certify hosts outside the cluster.
func TestOnlyAMemberMayExchangeSidesFromAnotherAddress(t *testing.T) {
	t.Parallel()
	one, two, ca := newServiceHost(t, "one"), newTestHost(t, "two"), testkit.NewCA(t)
	url := "https://" + one.peerAddress()
	for _, h := range []*testHost{one, two} {
		own := ca.Issue(h.name, testkit.Hosts(h.address))
		h.addConfig(t, fmt.Sprintf("name = %q\nlisten-client-urls = %q\nadvertise-client-urls = %[2]q\n"+
			"listen-peer-urls = %q\ninitial-advertise-peer-urls = %[3]q\ninitial-cluster = \"one=%s,two=https://%s\"\n"+
			"peer-cert-file = %q\npeer-key-file = %q\npeer-trusted-ca-file = %q\n",
			h.name, "http://127.0.0.1:"+h.userPort, "https://"+h.peerAddress(), url, two.peerAddress(), own.CertFile, own.KeyFile, ca.CertFile))
	}
	other := two.start(t)
	one.service(t, "start")
	other.awaitLine(t, "ready to serve client requests")
	wantExit(t, one.operatorCommand(t, "create", "--yes"), 0)

	post := func(cert tls.Certificate, from, path string) string {
		client := &http.Transport{DisableKeepAlives: true, TLSClientConfig: ca.ClientConfig(testkit.Cert{TLS: cert})}
		client.TLSClientConfig.NextProtos = []string{"http/1.1", listen.MovedProtocol}
		client.DialContext = (&net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(from)}}).DialContext
		response, err := client.RoundTrip(testkit.Value(http.NewRequestWithContext(boundedContext(t), http.MethodPost, url+path, nil))(t))
		if err != nil {
			return "rejected: " + err.Error()
		}
		response.Body.Close()
		return response.Status
	}
	unrelated := ca.Issue("web", testkit.Hosts("127.0.0.2")).TLS
	moved := ca.Issue("two", testkit.Hosts("127.0.0.2"), func(c *x509.Certificate) {
		c.Subject.CommonName, c.Subject.SerialNumber = "member two", "2"
	}).TLS
	const served = "400 Bad Request" // The body is empty.
	testkit.Contains(t, post(unrelated, "127.0.0.2", peer.SidePath), served)
	testkit.Contains(t, post(moved, "127.0.0.3", peer.SidePath), served)
	testkit.Contains(t, post(moved, "127.0.0.3", "/raft"), "421 Misdirected")
	testkit.Contains(t, post(unrelated, "127.0.0.3", peer.SidePath), "rejected")
}

// The other survivor cannot hear of its removal from a member with a new CA.
func TestRecoveryWithoutCAKeysStopsOtherSurvivors(t *testing.T) {
	t.Parallel()
	hosts := []*testHost{newServiceHost(t, "one"), newServiceHost(t, "two"), newServiceHost(t, "three"), newServiceHost(t, "four")}
	wantExit(t, hosts[0].operatorCommand(t, "create"), 0)
	hosts[0].becomeOnlySigner(t)
	for _, h := range hosts[1:] {
		wantExit(t, h.operatorCommand(t, "join", tokenWord.FindString(wantExit(t, hosts[0].operatorCommand(t, "create"), 0))), 0)
	}
	hosts[0].service(t, "stop")
	hosts[1].service(t, "stop")
	survivors := hosts[2:]
	// If the other survivor has the newer log, the command names it.
	output, err := survivors[0].operatorCommand(t, "recover", "--yes").CombinedOutput()
	if strings.Contains(string(output), "the best survivor is") {
		slices.Reverse(survivors)
		output, err = survivors[0].operatorCommand(t, "recover", "--yes").CombinedOutput()
	}
	testkit.Must(t, err)
	testkit.Contains(t, string(output), "a new CA will be created", "echo kvd1-")
	if conn, err := net.Dial("tcp", net.JoinHostPort(survivors[1].address, survivors[1].peerPort)); err == nil {
		conn.Close()
		t.Errorf("the other survivor is still running:\n%s", output)
	}
}

func TestRecoverFromASnapshot(t *testing.T) {
	t.Parallel()
	one, two := newPair(t)
	file, first := one.snapshot(t), one.clusterID(t)
	from := "--from=" + file
	testkit.Value(one.client(t).Delete(boundedContext(t), "greeting"))(t)
	wantExit(t, one.operatorCommand(t, "recover", "--yes", from), 78, "add --replace="+first)
	wantExit(t, one.operatorCommand(t, "recover", "--yes", from, "--replace=1"), 78, "not a member of cluster 1")
	wantExit(t, one.operatorCommand(t, "recover", "--yes", from, "--revision=2"), 78, "single point in time")
	fresh := newServiceHost(t, "fresh")
	wantExit(t, fresh.operatorCommand(t, "recover", "--yes", from), 1, "the cluster may be alive", "echo TOKEN | kvd cluster join -")

	damaged := []byte(testkit.Read(t, file))
	damaged[len(damaged)-1]++
	testkit.Must(t, os.WriteFile(file+".bad", damaged, 0o600))
	wantExit(t, one.operatorCommand(t, "recover", "--yes", from+".bad", "--replace="+first), 1, "nothing was changed", "digest")
	testkit.Must(t, os.WriteFile(file+".gz", append([]byte{0x1f, 0x8b, 8, 0}, damaged...), 0o600))
	wantExit(t, one.operatorCommand(t, "recover", "--yes", from+".gz", "--replace="+first), 1, "is compressed")
	testkit.Value(two.client(t).Put(boundedContext(t), "still", "alive"))(t)

	wantExit(t, one.operatorCommand(t, "recover", "--yes", from, "--replace="+first), 0, "Removed member two", "member.bad-", "echo kvd1-")
	one.wantGreeting(t)
	second := one.clusterID(t)
	later := testkit.Value(one.client(t).Put(boundedContext(t), "later", "kept"))(t).Header.Revision
	one.service(t, "stop")
	wantExit(t, one.operatorCommand(t, "recover", "--yes", from, "--replace="+first), 0, "has already restored", "echo kvd1-")
	if got := testkit.Value(one.client(t).Get(boundedContext(t), "later"))(t); got.Count != 1 {
		t.Error("the repeated command has discarded a write")
	}

	wantExit(t, one.operatorCommand(t, "recover", "--yes", from, "--replace="+second), 0)
	got := testkit.Value(one.client(t).Get(boundedContext(t), "later"))(t)
	third := one.clusterID(t)
	if got.Count != 0 || got.Header.Revision <= later || third == second || third == first || second == first {
		t.Errorf("the clusters are %s, %s and %s; after revision %d, the last returns %v", first, second, third, later, got)
	}

	// This is what a run leaves if it is interrupted after it has moved the data aside.
	one.service(t, "stop")
	testkit.Must(t, os.Rename(filepath.Join(one.data(), "member"), filepath.Join(one.data(), "member.bad-interrupted")))
	if output := wantExit(t, one.operatorCommand(t, "recover", "--yes", from, "--replace="+third), 0); strings.Contains(output, "Warning") {
		t.Errorf("the repeated command warns: %s", output)
	}
	if now := testkit.Value(one.client(t).Get(boundedContext(t), "later"))(t).Header.Revision; now <= got.Header.Revision {
		t.Errorf("the revision has gone from %d to %d", got.Header.Revision, now)
	}

	one.service(t, "stop")
	two.service(t, "stop")
	wantExit(t, fresh.operatorCommand(t, "recover", "--yes", from), 0, "create a new CA", "echo kvd1-")
	fresh.wantGreeting(t)
}

func TestRecoveryYieldsToRecoveryOnAnotherHost(t *testing.T) {
	t.Parallel()
	one, two := newPair(t)
	from := "--from=" + one.snapshot(t)
	one.service(t, "stop")
	two.service(t, "stop")
	// The other host's command begins while this one waits for confirmation.
	for _, args := range [][]string{{"recover"}, {"recover", from}} {
		waiting := one.operatorCommand(t, append(args, "--no-start")...)
		keyboard, terminal := testkit.Terminal(t, 0)
		waiting.Stdin = terminal
		p := launch(t, waiting)
		p.awaitLine(t, "are lost")

		rival := testkit.Value(new(net.ListenConfig).Listen(t.Context(), "tcp", net.JoinHostPort(two.address, two.peerPort)))(t)
		var serving sync.WaitGroup
		serving.Go(func() {
			for conn, err := rival.Accept(); err == nil; conn, err = rival.Accept() {
				fmt.Fprintln(conn, "kvd: a recovery is in progress: rival")
				conn.Close()
			}
		})
		testkit.Value(keyboard.WriteString("yes\n"))(t)
		p.wantStatus(t, 1, "nothing was changed", "two at https://", "keeps its data")
		rival.Close()
		serving.Wait()
		if !one.has("member/wal")() || one.has("member/kvd/force-next")() || one.has("member/kvd/restored-from")() {
			t.Errorf("%q has changed the data", args)
		}
	}
}

func TestRecoveryYieldsToAMemberThatReturnsBeforeTheConfirmation(t *testing.T) {
	t.Parallel()
	one, two := newPair(t)
	one.service(t, "stop")
	two.service(t, "stop")
	waiting := one.operatorCommand(t, "recover", "--no-start")
	keyboard, terminal := testkit.Terminal(t, 0)
	waiting.Stdin = terminal
	p := launch(t, waiting)
	p.awaitLine(t, "are lost")
	two.start(t).awaitLine(t, "is starting a new election")
	testkit.Value(keyboard.WriteString("yes\n"))(t)
	p.wantStatus(t, 1, "this member and the running members are a quorum", "keeps its data")
	if one.has("member/kvd/force-next")() {
		t.Error("the command has requested the recovery")
	}
}

// newStaticPair returns the stopped hosts of a two-member cluster with static configuration. They have the
// same peer port, at different addresses.
func newStaticPair(t *testing.T) (one, two *testHost) {
	t.Helper()
	one, two = newTestHost(t, "one"), newTestHost(t, "two")
	two.address, two.peerPort = "127.0.0.2", one.peerPort
	var members []*process
	for _, h := range []*testHost{one, two} {
		h.addConfig(t, fmt.Sprintf("name = %q\nlisten-client-urls = %q\nadvertise-client-urls = %[2]q\n"+
			"listen-peer-urls = %q\ninitial-advertise-peer-urls = %[3]q\ninitial-cluster = \"one=%s,two=%s\"\n",
			h.name, "http://127.0.0.1:"+h.userPort, "http://"+h.peerAddress(), "http://"+one.peerAddress(), "http://"+two.peerAddress()))
		members = append(members, h.start(t))
	}
	for _, p := range members {
		p.awaitLine(t, "ready to serve client requests")
	}
	for _, p := range members {
		p.stop(t)
	}
	return one, two
}

func (h *testHost) peerAddress() string { return net.JoinHostPort(h.address, h.peerPort) }

func (h *testHost) recoverOffline(t *testing.T) *exec.Cmd {
	t.Helper()
	return command(t, nil, "cluster", "recover", "--yes", "--no-start", "--config-file="+h.file)
}

func TestRecoveryFindsAMemberThatHasSwappedAddressesWithThisHost(t *testing.T) {
	t.Parallel()
	one, two := newStaticPair(t)
	for _, move := range [][2]*testHost{{one, two}, {two, one}} {
		h, to := move[0], move[1]
		text := strings.ReplaceAll(testkit.Read(t, h.file), `"http://`+h.peerAddress(), `"http://`+to.peerAddress())
		text = regexp.MustCompile(`initial-cluster = .*\n`).ReplaceAllString(text, "")
		testkit.Must(t, os.WriteFile(h.file, []byte(text), 0o600))
	}
	two.start(t).awaitLine(t, "is starting a new election")
	wantExit(t, one.recoverOffline(t), 78, "this member and the running members are a quorum")
}

func TestAbandonedRecoveryIsReportedAndYieldsToARunningMember(t *testing.T) {
	t.Parallel()
	one, two := newStaticPair(t)
	wantExit(t, one.recoverOffline(t), 0)
	// kvd would take the variables of a long run, such as KVD_CRASH_ROUNDS, for unknown options.
	wrapper := filepath.Join(t.TempDir(), "kvd")
	testkit.WriteProgram(t, wrapper, fmt.Sprintf("#!/bin/sh\nexec env -i %q \"$@\"\n", testkit.Value(build())(t)))
	host := &support.Options{ConfigFiles: []string{one.file}, FindKvd: func() (string, error) { return wrapper, nil }}
	testkit.Eventually(t, "doctor names the request", func() bool {
		return strings.Contains(fmt.Sprint(support.PendingRecoveries(t.Context(), host)), "a recovery was prepared on this host")
	})
	two.start(t).awaitLine(t, "is starting a new election")
	one.start(t).awaitLine(t, "ready to serve client requests")
	if list := testkit.Value(one.client(t).MemberList(boundedContext(t)))(t); len(list.Members) != 2 {
		t.Errorf("the members are %v", list.Members)
	}
	if found := support.PendingRecoveries(t.Context(), host); len(found) > 0 {
		t.Errorf("doctor still reports %v", found)
	}
}

func TestInterruptedRecoveryDoesNotFireLater(t *testing.T) {
	t.Parallel()
	for _, signal := range []string{"TERM", "KILL"} {
		t.Run(signal, func(t *testing.T) {
			t.Parallel()
			one, two := newPair(t)
			two.service(t, "stop")
			one.service(t, "stop")
			interrupt := `s/^'start kvd') start/'start kvd') kill -` + signal + ` $PPID; exit 1/`
			testkit.Must(t, exec.Command("sed", "-i", interrupt, one.systemctl()).Run())
			output, _ := one.operatorCommand(t, "recover", "--yes").CombinedOutput()
			testkit.Contains(t, string(output), "Starting the service")
			if signal == "TERM" && one.has("member/kvd/force-next")() {
				t.Error("the command has left its request behind")
			}
			one.start(t).awaitLine(t, "now serving peer/client/metrics")
			if one.has("member/kvd/recovery.json")() || one.has("member/kvd/force-next")() {
				t.Error("the start has not dropped the request")
			}
		})
	}
}

func TestRecoveryIgnoresTheLogOfARemovedMember(t *testing.T) {
	t.Parallel()
	one, two := newStaticPair(t)
	wantExit(t, one.recoverOffline(t), 0)
	running := one.start(t)
	running.awaitLine(t, "ready to serve client requests")
	testkit.Value(one.client(t).MemberAdd(boundedContext(t), []string{"http://" + two.peerAddress()}))(t) // It never starts.

	// The real member would exit if it reached this survivor, but would not know of one that has joined later.
	id := member.ID(testkit.Value(wal.IdentityOf(filepath.Join(two.data(), "member", "wal")))(t).Member)
	removed := &http.Server{ReadHeaderTimeout: testkit.Timeout, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("X-Etcd-Cluster-ID", two.clusterID(t))
		if r.URL.Path == "/members" {
			json.NewEncoder(w).Encode([]member.Member{{ID: id}, {ID: id + 1}})
		} else {
			json.NewEncoder(w).Encode(peer.MemberStatus{Member: id, Log: peer.LogEnd{Term: 99, Index: 99}})
		}
	})}
	listener := testkit.Value(new(net.ListenConfig).Listen(t.Context(), "tcp", two.peerAddress()))(t)
	go removed.Serve(listener)
	defer removed.Close()

	wantExit(t, one.recoverOffline(t), 1, "its log ends at entry 99", "with --no-start, stop it first")
	running.stop(t)
	wantExit(t, one.recoverOffline(t), 0, "its log ends at entry 99")
}

func TestRestoreDoesNotFormSecondCluster(t *testing.T) {
	t.Parallel()
	one, two := newPair(t)
	three := newServiceHost(t, "three")
	wantExit(t, three.operatorCommand(t, "join", tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))), 0)
	file := one.snapshot(t)
	restore := func(dir string) *exec.Cmd {
		return command(t, []string{"KVD_CONFIG_FILE=" + three.file}, "snapshot", "restore", file, "--data-dir="+dir)
	}
	three.service(t, "stop")
	wantExit(t, three.operatorCommand(t, "recover", "--yes", "--from="+file), 78, "this host's member is stopped; start it")
	testkit.Must(t, os.RemoveAll(filepath.Join(three.data(), "member")))
	wantExit(t, restore(three.data()), 1, "has quorum", "second cluster")
	testkit.Must(t, os.RemoveAll(three.data()))
	wantExit(t, restore(three.data()), 1, "still accepts connections", "second cluster")
	wantExit(t, restore(t.TempDir()), 0)
	one.service(t, "stop")
	two.service(t, "stop")
	wantExit(t, restore(three.data()), 0)
}

func TestInterruptedRecoveryResumes(t *testing.T) {
	t.Parallel()
	one := newTestHost(t, "one")
	one.addConfig(t, "wal-dir = \""+filepath.Join(one.dir, "wal")+"\"\nbackup = [\"file://"+one.dir+"/backup\"]\n")
	testkit.Must(t, os.Mkdir(filepath.Join(one.dir, "backup"), 0o700))
	one.mustRunCluster(t, startManually, "create")
	running := one.start(t)
	running.awaitLine(t, "ready to serve client requests")
	testkit.Value(one.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	from := "--from=" + one.snapshot(t)
	one.awaitBackupOfAPut(t, "file://"+one.dir+"/backup", "")
	running.stop(t)
	exists := func(pattern string) func() bool {
		return func() bool { return len(testkit.Value(filepath.Glob(filepath.Join(one.dir, pattern)))(t)) > 0 }
	}
	for _, step := range []string{"data/backup.restoring", "wal.bad-*", "data/member.bad-*", "data/member.restoring", "data/member/snap/db"} {
		one.killWhen(t, exists(step), "recover", from)
		restored := exists("data/member.bad-*")() && exists("data/member/snap/db")()
		if restored && (!one.has("member/kvd/force-next")() || !one.has("member/kvd/restored-from")()) {
			t.Errorf("after an interruption at %s, the restored member lacks its request or the record of its source", step)
		}
	}
	one.mustRunCluster(t, startManually, "recover", from)
	one.start(t).awaitLine(t, "ready to serve client requests")
	one.mustRunCluster(t, "echo kvd1-", "recover", from)
	one.wantGreeting(t)
	one.awaitBackupOfAPut(t, "file://"+one.dir+"/backup", "")
}

// awaitBackupOfAPut writes the key "greeting", and waits until the backup ends with that write.
func (h *testHost) awaitBackupOfAPut(t *testing.T, url, keyFile string) (history *backup.History) {
	t.Helper()
	revision := testkit.Value(h.client(t).Put(boundedContext(t), "greeting", "hello"))(t).Header.Revision
	testkit.Eventually(t, "the backup has the put", func() bool {
		var err error
		history, err = backup.OpenWithKeyFile(t.Context(), url, keyFile)
		return err == nil && restore.LatestRevision(history) == revision
	})
	testkit.Value(restore.NewPlan(t.Context(), history, backup.PointInTime{}))(t)
	return history
}

func TestRestoredMemberGetsNewIDsEveryTime(t *testing.T) {
	t.Parallel()
	one, _ := newPair(t)
	file, cluster := one.snapshot(t), regexp.MustCompile(`new cluster \w+`)
	restore := func(flags ...string) string {
		return cluster.FindString(wantExit(t, command(t, nil, append([]string{"snapshot", "restore", file, "--data-dir=" + t.TempDir()}, flags...)...), 0))
	}
	if first, second := restore(), restore(); first == second {
		t.Errorf("both restores have created the %s", first)
	}
	if first, second := restore("--initial-cluster-token=t"), restore("--initial-cluster-token=t"); first != second {
		t.Errorf("the same token has created the %s and the %s", first, second)
	}
}

func TestForceNewClusterWorksAgainAfterItWasRemovedWithoutARestart(t *testing.T) {
	t.Parallel()
	const option = "force-new-cluster = true\n"
	one := newTestHost(t, "one")
	one.mustRunCluster(t, startManually, "create")
	one.addConfig(t, option)
	one.start(t).awaitLine(t, "ready to serve client requests")
	applied := one.has("member/kvd/forced")
	if !applied() {
		t.Fatal("the option was not applied")
	}
	testkit.Must(t, os.WriteFile(one.file, []byte(strings.Replace(testkit.Read(t, one.file), option, "", 1)), 0o600))
	testkit.Eventually(t, "the member forgets the option", func() bool { return !applied() })
}

func TestCreateRegistersARestoredMemberWhoseCAWasReplaced(t *testing.T) {
	t.Parallel()
	one := newServiceHost(t, "one")
	wantExit(t, one.operatorCommand(t, "create"), 0)
	file := one.snapshot(t)
	one.service(t, "stop")
	testkit.Must(t, os.RemoveAll(filepath.Join(one.data(), "authority")))
	one.service(t, "start")
	wantExit(t, one.operatorCommand(t, "create", "--new-authority"), 0)
	one.service(t, "stop")
	testkit.Must(t, os.RemoveAll(filepath.Join(one.data(), "member")))
	wantExit(t, command(t, nil, "snapshot", "restore", file, "--data-dir="+one.data()), 0)
	one.service(t, "start")
	wantExit(t, one.operatorCommand(t, "create"), 0)
	list := testkit.Value(one.client(t).MemberList(boundedContext(t)))(t)
	one.wantPeerAddress(t, list.Header.GetMemberId(), one.address)
}

func TestRecoverOnARunningSpare(t *testing.T) {
	t.Parallel()
	voter, spare := newServiceHost(t, "voter"), newServiceHost(t, "spare")
	wantExit(t, spare.operatorCommand(t, "join", tokenWord.FindString(wantExit(t, voter.operatorCommand(t, "create", "--autopilot"), 0)), "--spare"), 0)
	testkit.Value(voter.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	testkit.Eventually(t, "the spare has the key", func() bool {
		got, err := spare.client(t).Get(boundedContext(t), "greeting", clientv3.WithSerializable())
		return err == nil && got.Count == 1
	})
	wantExit(t, spare.operatorCommand(t, "recover", "--yes"), 78, "nothing was changed", "the cluster is alive")
	voter.service(t, "stop")
	wantExit(t, spare.operatorCommand(t, "recover", "--yes"), 0, "clients that watch keys read them again", "echo kvd1-")
	spare.wantGreeting(t)
}

func TestRollbackWaitsForBackupToCatchUp(t *testing.T) {
	t.Parallel()
	h := newServiceHost(t, "one")
	backupURL := "file://" + t.TempDir() + "/backup"
	testkit.Must(t, os.Mkdir(strings.TrimPrefix(backupURL, "file://"), 0o700))
	h.addConfig(t, fmt.Sprintf("backup = [%q]\n", backupURL))
	wantExit(t, h.operatorCommand(t, "create"), 0)
	client := h.client(t)
	testkit.Value(client.Put(boundedContext(t), "greeting", "outdated"))(t)
	earlier := testkit.Value(client.Delete(boundedContext(t), "greeting"))(t).Header.Revision
	list := func() (*backup.History, error) { return backup.OpenWithKeyFile(t.Context(), backupURL, "") }
	testkit.Eventually(t, "the backup has the earlier deletion", func() bool {
		_, err := restore.AwaitRevision(t.Context(), list, earlier, 0, func(*restore.BehindError) {})
		return err == nil
	})
	testkit.Value(client.Put(boundedContext(t), "greeting", "hello"))(t)
	testkit.Value(client.Delete(boundedContext(t), "greeting"))(t)
	wantExit(t, h.operatorCommand(t, "recover", "--yes", "--from="+backupURL, "--before=deleted greeting", "--replace="+h.clusterID(t)), 0)
	h.wantGreeting(t)
}

func TestRestoreDoesNotDiscardWritesMissingFromBackup(t *testing.T) {
	t.Parallel()
	one, two := newServiceHost(t, "one"), newServiceHost(t, "two")
	live, stale := t.TempDir(), filepath.Join(t.TempDir(), "stale")
	one.addConfig(t, fmt.Sprintf("backup = [%q]\n", "file://"+live))
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))
	one.awaitBackupOfAPut(t, "file://"+live, "") // A host inherits only a directory that holds a backup.
	wantExit(t, two.operatorCommand(t, "join", token), 0)
	backedUp := testkit.Value(one.client(t).Put(boundedContext(t), "greeting", "hello"))(t).Header.Revision
	testkit.Eventually(t, "a copy of the backup has the key", func() bool {
		testkit.Must(t, os.RemoveAll(stale))
		if os.CopyFS(stale, os.DirFS(live)) != nil { // A temporary file has disappeared.
			return false
		}
		h, err := backup.OpenWithKeyFile(t.Context(), "file://"+stale, "")
		return err == nil && restore.LatestRevision(h) == backedUp
	})
	testkit.Value(one.client(t).Put(boundedContext(t), "later", "kept"))(t)
	testkit.Value(two.client(t).Get(boundedContext(t), "later"))(t)

	from := "--from=file://" + stale
	two.service(t, "stop")
	wantExit(t, one.operatorCommand(t, "recover", "--yes", from), 1, "nothing was changed", "this host has newer writes", "without --from")
	two.service(t, "start")
	one.service(t, "stop")
	wantExit(t, one.operatorCommand(t, "recover", "--yes", from), 1, "this host has newer writes")
	testkit.Must(t, os.RemoveAll(filepath.Join(one.data(), "member"))) // Only the backup names the other member now.
	wantExit(t, one.operatorCommand(t, "recover", "--yes", from), 1, "but two at https://")
	wantExit(t, one.operatorCommand(t, "recover", "--yes", from, fmt.Sprint("--revision=", backedUp)), 0)
	one.wantGreeting(t)
}

// The new host waits until the backup has been quiet for longer than an idle leader would be.
func TestOldHostJoinsClusterRestoredOnNewHost(t *testing.T) {
	t.Parallel()
	one, two, fresh := newServiceHost(t, "one"), newServiceHost(t, "two"), newServiceHost(t, "fresh")
	dir := t.TempDir()
	source, keyFile := filepath.Join(dir, "backup"), filepath.Join(dir, "key")
	testkit.Must(t, os.Mkdir(source, 0o700))
	testkit.Must(t, os.WriteFile(keyFile, []byte(strings.Repeat("5a", 32)), 0o600))
	for _, h := range []*testHost{one, two} {
		h.addConfig(t, fmt.Sprintf("backup = [%q]\nbackup-key-file = %q\n", "file://"+source, keyFile))
	}
	wantExit(t, two.operatorCommand(t, "join", tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))), 0)
	one.awaitBackupOfAPut(t, "file://"+source, keyFile)
	one.service(t, "stop")
	two.service(t, "stop")

	args := []string{"recover", "--yes", "--from=file://" + source, "--backup-key-file=" + keyFile}
	drill := newServiceHost(t, "drill")
	drill.addConfig(t, "backup = []\n")
	wantExit(t, drill.operatorCommand(t, args...), 0,
		"The source is from cluster "+one.clusterID(t), "the result is a copy", "make no continuous backup")
	drill.service(t, "stop")

	output := wantExit(t, fresh.operatorCommand(t, args...), 0,
		"whether a leader still uploads", "create a new CA", "continue the backup in file://"+source, "encrypt that backup")
	for _, text := range []string{output, fresh.configText(t)} {
		testkit.Contains(t, text, `auto-compaction-retention = "1h"`)
	}
	fresh.awaitBackupOfAPut(t, "file://"+source, keyFile)
	wantExit(t, two.operatorCommand(t, "join", tokenWord.FindString(output), "--yes"), 0,
		"from before a recovery or restore", "The cluster has 2 members")
	two.wantGreeting(t)
	fresh.service(t, "restart")
	fresh.wantGreeting(t)
}

func TestGrowingBackupStopsARecoveryButNotADrill(t *testing.T) {
	t.Parallel()
	one, two := newStaticPair(t)
	dir := t.TempDir()
	url := "file://" + dir
	for _, h := range []*testHost{one, two} {
		h.addConfig(t, fmt.Sprintf("backup = [%q]\n", url))
	}
	// The cluster continues on one host, whose peer port is out of the others' reach.
	wantExit(t, one.recoverOffline(t), 0)
	hidden := strings.Replace(testkit.Read(t, one.file), `listen-peer-urls = "http://`+one.peerAddress(), `listen-peer-urls = "http://`+testkit.FreeAddress(t), 1)
	testkit.Must(t, os.WriteFile(one.file, []byte(hidden), 0o600))
	leader := one.start(t)
	leader.awaitLine(t, "ready to serve client requests")
	upload := func(key string) int64 {
		revision := testkit.Value(one.client(t).Put(boundedContext(t), key, "hello"))(t).Header.Revision
		testkit.Eventually(t, "the backup has the put", func() bool {
			h, err := backup.OpenWithKeyFile(t.Context(), url, "")
			return err == nil && restore.LatestRevision(h) == revision
		})
		return revision
	}
	early := upload("early")
	drill := newServiceHost(t, "drill")
	drill.addConfig(t, "backup = []\n")
	wantExit(t, drill.operatorCommand(t, "recover", "--yes", "--from="+url), 0)
	wantExit(t, drill.operatorCommand(t, "recover", "--yes", "--from="+url), 0, "has already restored")
	byName := newTestHost(t, "by-name")
	byName.addConfig(t, "backup = []\n")
	generation := "--generation=" + testkit.Value(backup.OpenWithKeyFile(t.Context(), url, ""))(t).Generations[0].Name
	byName.mustRunCluster(t, startManually, "recover", "--from="+url, generation)
	byName.mustRunCluster(t, "has already restored", "recover", "--from="+url, generation)

	waiting := command(t, nil, "cluster", "recover", "--no-start", "--config-file="+two.file, "--from="+url)
	keyboard, terminal := testkit.Terminal(t, 0)
	waiting.Stdin = terminal
	p := launch(t, waiting)
	testkit.Eventually(t, "the plan, unless the leader has already uploaded more", func() bool {
		return regexp.MustCompile("are lost|still growing").MatchString(p.output.String())
	})
	upload("greeting")
	testkit.Value(keyboard.WriteString("yes\n"))(t)
	t.Run("the drill's result is outdated", func(t *testing.T) {
		wantExit(t, byName.operatorCommand(t, "recover", "--yes", "--no-start", "--from="+url, generation), 78, "the backup has advanced")
		replace := "--replace=" + drill.clusterID(t)
		wantExit(t, drill.operatorCommand(t, "recover", "--yes", "--from="+url), 78, "the backup has advanced", replace)
		wantExit(t, drill.operatorCommand(t, "recover"), 0, "echo kvd1-")
		wantExit(t, drill.operatorCommand(t, "recover", "--yes", "--from="+url, replace), 0)
		drill.wantGreeting(t)
	})
	p.wantStatus(t, 1, "nothing was")
	if !regexp.MustCompile("has changed since the plan|still growing").MatchString(p.output.String()) {
		t.Errorf("the restore has failed for another reason:\n%s", p.output.String())
	}

	// A point in time needs no "backup = []", and the copy leaves the source's backup alone.
	staging := newServiceHost(t, "staging")
	p = launch(t, staging.operatorCommand(t, "recover", "--yes", "--from="+url, fmt.Sprint("--revision=", early)))
	p.awaitLine(t, "whether a leader still uploads")
	upload("meanwhile")
	p.wantStatus(t, 0, "the result is a copy", "make no continuous backup", "Restored cluster")
	upload("afterward")
	if h := testkit.Value(backup.OpenWithKeyFile(t.Context(), url, ""))(t); h.Cluster != one.clusterID(t) || len(h.Generations) != 1 {
		t.Errorf("the source belongs to cluster %s, and has %d generations", h.Cluster, len(h.Generations))
	}

	// A host with a member's peer URL is not new, even without its data.
	wiped := newTestHost(t, "wiped")
	wiped.addConfig(t, fmt.Sprintf("backup = [%q]\ninitial-advertise-peer-urls = %q\nlisten-peer-urls = %[2]q\n", url, "http://"+one.peerAddress()))
	waiting = command(t, nil, "cluster", "recover", "--no-start", "--config-file="+wiped.file, "--from="+url, fmt.Sprint("--revision=", early))
	keyboard, waiting.Stdin = testkit.Terminal(t, 0)
	p = launch(t, waiting)
	testkit.Eventually(t, "the command has read the backup", func() bool {
		return regexp.MustCompile("whether a leader still uploads|are lost").MatchString(p.output.String())
	})
	upload("last")
	testkit.Value(keyboard.WriteString("yes\n"))(t)
	p.wantStatus(t, 1, "nothing was")

	leader.stop(t)
	testkit.Must(t, os.RemoveAll(dir))
	byName.mustRunCluster(t, "has already restored", "recover", "--from="+url, generation)
}

func TestLeaderWithoutKeyDoesNotUploadUnencryptedData(t *testing.T) {
	t.Parallel()
	one, two := newServiceHost(t, "one"), newServiceHost(t, "two")
	dir, keyFile := t.TempDir(), filepath.Join(t.TempDir(), "key")
	testkit.Must(t, os.WriteFile(keyFile, []byte(strings.Repeat("5a", 32)), 0o600))
	one.addConfig(t, fmt.Sprintf("backup = [%q]\nbackup-key-file = %q\n", "file://"+dir, keyFile))
	two.addConfig(t, fmt.Sprintf("backup = [%q]\nbackup-key-file = \"\"\n", "file://"+dir)) // Otherwise the host inherits the key.
	wantExit(t, two.operatorCommand(t, "join", tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))), 0)
	testkit.Value(one.client(t).MoveLeader(boundedContext(t), two.memberID(t)))(t)
	log := filepath.Join(two.dir, "log")
	testkit.Eventually(t, "the backup stalls", func() bool {
		return strings.Contains(testkit.Read(t, log), "member one encrypts the backup, but this member has no backup-key-file")
	})
	if strings.Contains(testkit.Read(t, log), "this member is uploading the backup") {
		t.Error("the member has uploaded without the key")
	}
}

func TestRemovedVoterReturnsAsSpare(t *testing.T) {
	t.Parallel()
	one, two := newServiceHost(t, "one"), newServiceHost(t, "two")
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create", "--autopilot"), 0))
	wantExit(t, two.operatorCommand(t, "join", token), 0)
	id := testkit.Value(two.client(t).MemberList(boundedContext(t)))(t).Header.MemberId
	testkit.Eventually(t, "the removal", func() bool {
		_, err := one.client(t).MemberRemove(boundedContext(t), id)
		return err == nil
	})
	wantExit(t, two.operatorCommand(t, "join", token, "--spare", "--yes"), 0, "This host is a spare")
}

// Two restores create two clusters that have the same CA.
func TestJoinDistinguishesClustersWithSameCA(t *testing.T) {
	t.Parallel()
	one, two := newServiceHost(t, "one"), newServiceHost(t, "two")
	wantExit(t, two.operatorCommand(t, "join", tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))), 0)
	testkit.Value(one.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	from := "--from=" + one.snapshot(t)
	one.service(t, "stop")
	two.service(t, "stop")
	testkit.Must(t, os.RemoveAll(filepath.Join(two.data(), pki.Directory)))
	testkit.Must(t, os.CopyFS(filepath.Join(two.data(), pki.Directory), os.DirFS(filepath.Join(one.data(), pki.Directory))))
	wantExit(t, two.operatorCommand(t, "recover", "--yes", from), 0)
	two.service(t, "stop")
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "recover", "--yes", from), 0))
	two.service(t, "start")
	wantExit(t, two.operatorCommand(t, "join", token, "--yes"), 78, "single-member cluster", "kvd cluster reset")
	wantExit(t, withTerminalInput(t, two.operatorCommand(t, "join", token), "y\n"), 0, "already has its own single-member cluster", "The cluster has 2 members")
	two.wantGreeting(t)
}

// newTrio returns the hosts of a three-member cluster, and the token that they have used up. prepare runs on the first
// host before the others join.
func newTrio(t *testing.T, prepare ...func(*testHost, *testing.T)) (one, two, three *testHost, token string) {
	t.Helper()
	one, two, three = newServiceHost(t, "one"), newServiceHost(t, "two"), newServiceHost(t, "three")
	token = tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))
	for _, step := range prepare {
		step(one, t)
	}
	wantExit(t, two.operatorCommand(t, "join", token), 0)
	wantExit(t, three.operatorCommand(t, "join", token), 0)
	return one, two, three, token
}

// splitOff recovers a host, and stops it. The other two then serve as if it had been cut off.
func (h *testHost) splitOff(t *testing.T, first, second *testHost) (output string) {
	t.Helper()
	first.service(t, "stop")
	second.service(t, "stop")
	output = wantExit(t, h.operatorCommand(t, "recover", "--yes"), 0)
	h.service(t, "stop")
	var starting sync.WaitGroup
	for _, other := range []*testHost{first, second} {
		// With a shorter election timeout, a busy machine could cost them their quorum, and they would exit.
		other.addConfig(t, "log-level = \"debug\"\nelection-timeout = 3000\n")
		starting.Go(func() { other.service(t, "start") })
	}
	starting.Wait()
	first.wantLogged(t, "has kept its quorum")
	second.wantLogged(t, "has kept its quorum")
	paths := (&bootstrap.Options{DataDir: h.data()}).Paths()
	record := testkit.Value(paths.ReadRecovery())(t)
	record.Time = time.Now() // Only a quorum from before the recovery keeps serving.
	testkit.Must(t, paths.WriteRecovery(record))
	return output
}

func (h *testHost) wantLogged(t *testing.T, text string) {
	t.Helper()
	testkit.Eventually(t, h.name+" logs "+text, func() bool {
		return strings.Contains(testkit.Read(t, filepath.Join(h.dir, "log")), text)
	})
}

func TestSplitBrainIsReportedDespiteNewCAAndRemoval(t *testing.T) {
	t.Parallel()
	one, two, recovered, _ := newTrio(t, (*testHost).becomeOnlySigner)
	testkit.Contains(t, recovered.splitOff(t, one, two), "a new CA will be created")
	id := testkit.Value(wal.IdentityOf(filepath.Join(recovered.data(), "member", "wal")))(t).Member
	testkit.Value(one.client(t).MemberRemove(boundedContext(t), id))(t)
	recovered.service(t, "start")
	recovered.wantLogged(t, "a separate cluster has one, two (revision")
	one.wantLogged(t, "a separate cluster has "+recovered.name+" (revision")
}

func TestRecoveredHostDetectsAndJoinsFormerCluster(t *testing.T) {
	t.Parallel()
	one, two, three, _ := newTrio(t)
	one.splitOff(t, two, three)
	testkit.Value(two.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	one.service(t, "start")
	one.wantLogged(t, "split-brain: ")
	two.wantLogged(t, "split-brain: ")

	token := tokenWord.FindString(wantExit(t, two.operatorCommand(t, "create"), 0))
	wantExit(t, one.operatorCommand(t, "join", token, "--yes"), 0, "recovered as a separate cluster", "The cluster has 3 members")
	one.wantGreeting(t)
}

// Starting the recovered member would make the others exit.
func TestJoinDoesNotStartARecoveredHostWithoutAPreview(t *testing.T) {
	t.Parallel()
	one, recovered, three, usedUp := newTrio(t)
	recovered.splitOff(t, one, three)
	fresh := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))
	for name, c := range map[string]struct{ token, want string }{
		"used up":              {usedUp, "recovered as a separate cluster"}, // The cluster accepts it from its members.
		"used up, no response": {withLostConnection(t, usedUp, 2), "127.0.0.1"},
		"no response":          {withLostConnection(t, fresh, 1), "127.0.0.1"},
	} {
		output := wantExit(t, recovered.operatorCommand(t, "join", c.token, "--yes"), 1, c.want)
		if strings.Contains(output, "Starting") || !recovered.has("member")() {
			t.Errorf("%s: the command has started the member or moved its data:\n%s", name, output)
		}
	}
}

// withLostConnection returns a token that reaches its cluster through a relay, which closes the nth connection at once.
func withLostConnection(t *testing.T, text string, n int) string {
	token := testkit.Value(pki.ParseToken(text))(t)
	target := token.Addresses[0]
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	var running sync.WaitGroup
	t.Cleanup(func() {
		l.Close()
		running.Wait()
	})
	relay := func(to, from net.Conn) {
		defer to.Close()
		io.Copy(to, from)
	}
	running.Go(func() {
		for i := 1; ; i++ {
			client, err := l.Accept()
			if err != nil {
				return
			}
			server, err := net.Dial("tcp", target)
			if err != nil {
				client.Close()
				continue
			}
			if i == n {
				client.Close()
			}
			running.Go(func() { relay(server, client) })
			running.Go(func() { relay(client, server) })
		}
	})
	token.Addresses = []string{l.Addr().String()}
	return token.String()
}

func TestRecoveredHostWithNewMembersJoinsFormerCluster(t *testing.T) {
	t.Parallel()
	one, two, three, _ := newTrio(t)
	ownToken := tokenWord.FindString(one.splitOff(t, two, three))
	testkit.Value(two.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	one.service(t, "start")
	wantExit(t, newServiceHost(t, "four").operatorCommand(t, "join", ownToken), 0, "The cluster has 2 members")

	token := tokenWord.FindString(wantExit(t, two.operatorCommand(t, "create"), 0))
	wantExit(t, one.operatorCommand(t, "join", token, "--yes"), 0, "recovered as a separate cluster", "The cluster has 3 members")
	one.wantGreeting(t)
}

// The former cluster may still be writing to the newest generation.
func TestRecoveredMemberStartsNewBackupGeneration(t *testing.T) {
	t.Parallel()
	one, two := newServiceHost(t, "one"), newServiceHost(t, "two")
	backupURL := "file://" + t.TempDir()
	one.addConfig(t, fmt.Sprintf("backup = [%q]\n", backupURL))
	token := tokenWord.FindString(wantExit(t, one.operatorCommand(t, "create"), 0))
	one.awaitBackupOfAPut(t, backupURL, "") // A host inherits only a directory that holds a backup.
	wantExit(t, two.operatorCommand(t, "join", token), 0)
	generationOfAPut := func() string { return one.awaitBackupOfAPut(t, backupURL, "").Generations[0].Name }
	before := generationOfAPut()
	two.service(t, "stop")
	wantExit(t, one.operatorCommand(t, "recover", "--yes"), 0)
	if generationOfAPut() == before {
		t.Errorf("the recovered member has continued generation %s", before)
	}
}

// snapshot saves a snapshot of the member and returns the file's path.
func (h *testHost) snapshot(t *testing.T) (file string) {
	t.Helper()
	from := testkit.Value(h.client(t).Snapshot(boundedContext(t)))(t)
	defer from.Close()
	to := testkit.Value(os.Create(filepath.Join(h.dir, "snapshot.db")))(t)
	defer to.Close()
	testkit.Value(io.Copy(to, from))(t)
	return to.Name()
}

// restore restores a snapshot without any cluster flags and starts the member.
func (h *testHost) restore(t *testing.T, file string) *process {
	t.Helper()
	wantExit(t, command(t, nil, "snapshot", "restore", file, "--data-dir="+h.data()), 0)
	p := h.start(t)
	p.awaitLine(t, "ready to serve client requests")
	return p
}

// createFromSnapshot restores a snapshot on a host without cluster settings, and turns the member into a cluster.
func (h *testHost) createFromSnapshot(t *testing.T, file string) {
	t.Helper()
	settings := testkit.Read(t, h.file)
	local := fmt.Sprintf("listen-client-urls = \"http://127.0.0.1:%s\"\nadvertise-client-urls = \"http://127.0.0.1:%[1]s\"\nlisten-peer-urls = \"http://127.0.0.1:%s\"\n", h.userPort, h.peerPort)
	testkit.Must(t, os.WriteFile(h.file, []byte(settings+local), 0o600))
	alone := h.restore(t, file)
	testkit.Must(t, os.WriteFile(h.file, []byte(settings), 0o600))
	h.mustRunCluster(t, startManually, "create")
	alone.stop(t)
	h.start(t).awaitLine(t, "ready to serve client requests")
}

// join adds the host to the cluster as a voting member.
func (h *testHost) join(t *testing.T, token string) *process {
	t.Helper()
	h.mustRunCluster(t, startManually, "join", token)
	p := h.start(t)
	h.awaitSocket(t)
	h.mustRunCluster(t, "votes", "join", token)
	return p
}

func (h *testHost) token(t *testing.T) string {
	t.Helper()
	return tokenWord.FindString(h.mustRunCluster(t, "echo kvd1-", "create"))
}

// loseData stops the member and moves its data aside, as if the data were lost.
func (h *testHost) loseData(t *testing.T, member *process) {
	t.Helper()
	member.stop(t)
	testkit.Must(t, os.Rename(filepath.Join(h.data(), "member"), filepath.Join(h.data(), "member.bad-lost")))
}

func (h *testHost) wantGreeting(t *testing.T) {
	t.Helper()
	if got, err := h.client(t).Get(boundedContext(t), "greeting"); err != nil || got.Count != 1 {
		t.Errorf("%s: %v, %v", h.name, got, err)
	}
}

// The test restores one member, and then runs create and join as for a new cluster, both on the
// cluster's former hosts and on new hosts.
func TestLostClusterIsRebuiltWithRestoreCreateAndJoin(t *testing.T) {
	t.Parallel()
	one, two := newTestHost(t, "one"), newTestHost(t, "two")
	one.mustRunCluster(t, startManually, "create")
	first := one.start(t)
	first.awaitLine(t, "ready to serve client requests")
	second := two.join(t, one.token(t))
	testkit.Value(one.client(t).Put(boundedContext(t), "greeting", "hello"))(t)
	file := one.snapshot(t)
	two.loseData(t, second)
	one.loseData(t, first)

	one.restore(t, file)
	two.join(t, one.token(t))
	two.wantGreeting(t)

	other := newTestHost(t, "other")
	other.address = "127.0.0.2" // By default, a member listens only on localhost.
	other.createFromSnapshot(t, file)
	other.token(t)
	other.wantGreeting(t)
}

func TestRecoveryIgnoresAConfiguredHostThatIsNoMember(t *testing.T) {
	t.Parallel()
	one, _ := newStaticPair(t)
	reused, _ := newStaticPair(t)
	wantExit(t, reused.recoverOffline(t), 0)
	reused.start(t).awaitLine(t, "ready to serve client requests")
	settings := regexp.MustCompile(`(?m)^initial-cluster = "`).ReplaceAllString(testkit.Read(t, one.file), "${0}reused=http://"+reused.peerAddress()+",")
	testkit.Contains(t, settings, "reused=")
	testkit.Must(t, os.WriteFile(one.file, []byte(settings), 0o600))
	wantExit(t, one.recoverOffline(t), 0)
}

func TestRestoreThatMayReuseAClusterIDSaysToRestartPatroni(t *testing.T) {
	t.Parallel()
	one, _ := newPair(t)
	restore := []string{"snapshot", "restore", one.snapshot(t), "--skip-hash-check"}
	wantExit(t, command(t, nil, append(restore, "--initial-cluster-token=t", "--data-dir="+t.TempDir())...), 0, "restart Patroni")
}
