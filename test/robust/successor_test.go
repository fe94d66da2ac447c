package robust

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// These tests check what every recovery and restore guarantees. The cluster that results from one is the successor.

const leftBehind = "has writes that this cluster lacks"

// newStaticHosts configures the hosts of one cluster with static configuration, and does not start them. They
// are on loopback if n is nil.
func newStaticHosts(t *testing.T, n *oracle.Network, names []string, lines ...string) (hosts []*managed) {
	t.Helper()
	var initial []string
	for i, name := range names {
		h := &managed{Host: oracle.NewHost(t, name, lines...), t: t}
		if n != nil {
			h.Wrapper, h.IP = n.Hosts[i].Enter(), n.Hosts[i].Address
		}
		hosts, initial = append(hosts, h), append(initial, name+"="+h.staticURL(h.PeerPort))
	}
	for _, h := range hosts {
		text := fmt.Sprintf("name = %q\ninitial-cluster = %q\nlisten-peer-urls = %q\ninitial-advertise-peer-urls = %[3]q\n"+
			"listen-client-urls = %[4]q\nadvertise-client-urls = %[4]q\n",
			h.Name, strings.Join(initial, ","), h.staticURL(h.PeerPort), h.staticURL(h.ClientPort))
		testkit.Must(t, os.WriteFile(h.ConfigFile, []byte(testkit.Read(t, h.ConfigFile)+text), 0o600))
	}
	return hosts
}

func (h *managed) staticURL(port string) string { return "http://" + net.JoinHostPort(h.IP, port) }

// startHosts starts the members, each with a new log, and waits until they serve.
func startHosts(hosts ...*managed) {
	for _, h := range hosts {
		h.Launch()
	}
	for _, h := range hosts {
		h.WaitReady()
	}
}

func killHosts(hosts ...*managed) {
	for _, h := range hosts {
		h.Kill()
	}
}

// putKey writes a key, and returns the revision.
func (h *managed) putKey(key string) (revision int64) {
	h.t.Helper()
	client := h.Client()
	defer client.Close()
	testkit.Retry(h.t, h.Name+" writes "+key, func(ctx context.Context) error {
		put, err := client.Put(ctx, key, "")
		if err == nil {
			revision = put.Header.Revision
		}
		return err
	})
	return revision
}

func (h *managed) saveSnapshot() (file string) {
	h.t.Helper()
	file = filepath.Join(h.t.TempDir(), "snapshot.db")
	h.MustKvctl("snapshot", "save", file)
	return file
}

func (h *managed) loseMember() {
	h.t.Helper()
	testkit.Must(h.t, os.RemoveAll(h.DataFile("member")))
}

// restoreManually replaces the stopped member with a single-member cluster at the given peer URL.
func (h *managed) restoreManually(snapshot, peerURL string) {
	h.t.Helper()
	h.loseMember()
	command := append(slices.Clone(h.Wrapper), h.Server.Path, "snapshot", "restore", snapshot, "--data-dir="+h.DataFile(""),
		"--name="+h.Name, "--initial-cluster="+h.Name+"="+peerURL, "--initial-advertise-peer-urls="+peerURL)
	oracle.Binary{Name: "kvd", Path: command[0]}.MustRun(h.t, command[1:]...)
}

// rejoinStatic makes a stopped host a voter in the cluster of another.
func (h *managed) rejoinStatic(to *managed) {
	h.t.Helper()
	h.Server.MustRun(h.t, "member", "rejoin", "--yes", "--config-file="+h.ConfigFile, "--endpoints="+to.staticURL(to.ClientPort))
	startHosts(h)
}

// expireRequest makes the prepared recovery older than its lifetime.
func (h *managed) expireRequest() {
	h.t.Helper()
	past := time.Now().Add(-16 * time.Minute)
	testkit.Must(h.t, os.Chtimes(h.DataFile("member/kvd/force-next"), past, past))
}

// wantRemoved waits until the members have exited because of their removal.
func wantRemoved(t *testing.T, hosts ...*managed) {
	t.Helper()
	for _, h := range hosts {
		h.WaitExit()
		testkit.Contains(t, h.Log(), "the removal was reported by")
	}
}

// awaitStatus waits until "kvctl status" prints all the texts, and returns its output.
func (h *managed) awaitStatus(texts ...string) (output string) {
	h.t.Helper()
	testkit.Retry(h.t, fmt.Sprintf("the status on %s has %q", h.Name, texts), func(context.Context) error {
		output, _ = h.Kvctl("status") // It fails unless the cluster is healthy.
		if slices.ContainsFunc(texts, func(text string) bool { return !strings.Contains(output, text) }) {
			return errors.New(output)
		}
		return nil
	})
	return output
}

// watchThrough opens a watch that has seen a write through the first host. The function that it returns waits until
// the watch is canceled as compacted.
func watchThrough(t *testing.T, hosts ...*managed) (wantReset func()) {
	t.Helper()
	var endpoints []string
	for _, h := range hosts {
		endpoints = append(endpoints, h.staticURL(h.ClientPort))
	}
	client := oracle.NewClient(t, clientv3.Config{Endpoints: endpoints, DialOptions: []grpc.DialOption{oracle.FastReconnect()}})
	watch := client.Watch(t.Context(), "watched", clientv3.WithRev(hosts[0].putKey("watched")))
	if first := testkit.Receive(t, "the first event", watch); len(first.Events) == 0 {
		t.Fatalf("the watch has begun with %v", first.Err())
	}
	return func() {
		t.Helper()
		if next := testkit.Receive(t, "the end of the watch", watch); !errors.Is(next.Err(), rpctypes.ErrCompacted) {
			t.Fatalf("the watch has received %v and the error %v", next.Events, next.Err())
		}
	}
}

func TestARecoveryResetsWatchesAndReportsTheWritesThatItLeftBehind(t *testing.T) {
	t.Parallel()
	hosts := newStaticHosts(t, nil, []string{"one", "two", "three"})
	one, two, three := hosts[0], hosts[1], hosts[2]
	startHosts(hosts...)
	one.putKey("app/kept")
	one.Stop()
	two.putKey("app/lost")
	wantReset := watchThrough(t, two, one)
	killHosts(two, three)

	one.KvdCluster("recover")
	one.expireRequest()
	one.Launch()
	one.WaitLog("'kvd cluster recover' is canceled")
	one.WaitLog("is starting a new election")
	one.Stop()
	testkit.Contains(t, one.KvdCluster("recover"), "remove all other members")
	startHosts(one)
	wantReset()
	one.awaitStatus("healthy: ")

	two.Launch()
	wantRemoved(t, two)
	one.awaitStatus("DEGRADED", "former member two", two.staticURL(two.PeerPort), leftBehind)
	one.Kill()
	startHosts(one)
	one.awaitStatus("DEGRADED", "former member two")
	testkit.Contains(t, two.readLeftBehindWrites(), "app/kept", "app/lost")
	two.rejoinStatic(one)
	one.awaitStatus("healthy: ")

	three.Launch()
	wantRemoved(t, three)
	id := regexp.MustCompile(`former member three \((\w+)\)`).FindStringSubmatch(one.awaitStatus("DEGRADED", "former member three ("))[1]
	one.MustKvctl("member", "remove", id)
	one.awaitStatus("healthy: ")
	one.Kill()
	startHosts(one)
	three.Launch()
	wantRemoved(t, three)
	one.awaitStatus("healthy: ")
}

// readLeftBehindWrites runs the guide's commands on a host whose member has exited, and returns the keys under app/.
func (h *managed) readLeftBehindWrites() (output string) {
	t := h.t
	t.Helper()
	_, section, _ := strings.Cut(testkit.Read(t, "../../docs/guides/disaster-recovery.md"), "\n## Writes that were left behind\n")
	section, _, _ = strings.Cut(section, "\n## ")
	paths := strings.NewReplacer("/var/lib/kvd", h.DataFile(""), "/var/tmp", filepath.Dir(h.ConfigFile), "\n", " ")
	lines := regexp.MustCompile("`(?:mkdir|kvd|kvctl) ([-/][^`]*)`").FindAllStringSubmatch(paths.Replace(section), -1)
	if len(lines) != 3 {
		t.Fatalf("the guide has the commands %q", lines)
	}
	testkit.Output(t, "sh", "-ec", "mkdir "+lines[0][1])
	var log testkit.Log
	server := exec.CommandContext(t.Context(), h.Server.Path, strings.Fields(lines[1][1])...)
	server.Env, server.Stderr = oracle.Environment(), &log
	testkit.Must(t, server.Start())
	defer func() {
		server.Process.Kill()
		server.Wait()
	}()
	log.Wait(t, "ready to serve client requests")
	return oracle.Kvctl(t).MustRun(t, lines[2][1], "get", "--prefix", "app/")
}

// succeedWith makes a stopped host the successor of its cluster, and starts it. peerURL is the host's.
func succeedWith(procedure string, h *managed, snapshot, peerURL string) {
	h.t.Helper()
	switch procedure {
	case "recovery":
		h.KvdCluster("recover")
	case "restore":
		h.KvdCluster("recover", "--from="+snapshot)
	default:
		h.restoreManually(snapshot, peerURL)
	}
	startHosts(h)
}

// The earlier members are a quorum, and have no write that the successor lacks.
func TestEarlierMembersExitWhenTheyMeetTheSuccessor(t *testing.T) {
	t.Parallel()
	for _, procedure := range []string{"recovery", "restore", "manual restore"} {
		t.Run(procedure, func(t *testing.T) {
			t.Parallel()
			hosts := newStaticHosts(t, nil, []string{"one", "two", "three"})
			one := hosts[0]
			startHosts(hosts...)
			one.putKey("greeting")
			snapshot := one.saveSnapshot()
			killHosts(hosts...)
			succeedWith(procedure, one, snapshot, one.staticURL(one.PeerPort))
			hosts[1].Launch()
			hosts[2].Launch()
			wantRemoved(t, hosts[1:]...)
			one.awaitStatus("healthy: ")
		})
	}
}

func TestTheSuccessorsPeerPortRejectsEveryEarlierMember(t *testing.T) {
	t.Parallel()
	for _, procedure := range []string{"restore", "manual restore"} {
		t.Run(procedure, func(t *testing.T) {
			t.Parallel()
			var hosts []*managed
			for _, name := range []string{"one", "two", "three", "removed"} {
				hosts = append(hosts, &managed{Host: oracle.NewHost(t, name), t: t})
			}
			one := formCluster(t, hosts[:3]...)[0]
			hosts[3].JoinCluster(token.FindString(one.MustKvctl("cluster", "invite")))
			certificates := map[*managed]tls.Certificate{}
			for _, h := range hosts {
				certificates[h] = testkit.Value(tls.LoadX509KeyPair(h.DataFile("tls/peer.crt"), h.DataFile("tls/member.key")))(t)
			}
			hosts[3].Kill()
			one.removeMember("removed")
			snapshot, peerURL := one.saveSnapshot(), "https://"+net.JoinHostPort(one.IP, one.PeerPort)
			killHosts(hosts...)
			succeedWith(procedure, one, snapshot, peerURL)
			hosts[1].Launch()
			hosts[2].Launch()
			wantRemoved(t, hosts[1:3]...)
			one.awaitStatus("healthy: ")
			for h, certificate := range certificates {
				client := &http.Transport{
					DisableKeepAlives: true, TLSClientConfig: &tls.Config{Certificates: []tls.Certificate{certificate}, InsecureSkipVerify: true},
				}
				response, err := client.RoundTrip(testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodGet, peerURL+"/members", nil))(t))
				if err == nil {
					response.Body.Close()
				}
				if isAccepted := err == nil && response.StatusCode == http.StatusOK; isAccepted != (h == one) {
					t.Errorf("the peer port accepts the certificate of %s: %t (%v)", h.Name, isAccepted, err)
				}
			}
		})
	}
}

// The drills begin while the cluster is down, so its members would exit if a drill reported their removal.
func TestDrillsAndAMistakenSuccessorStopNoWorkingCluster(t *testing.T) {
	t.Parallel()
	for _, procedure := range []string{"recovery", "restore", "manual restore"} {
		t.Run(procedure, func(t *testing.T) {
			t.Parallel()
			n := oracle.NewNetworkOf(t, 4)
			hosts := newStaticHosts(t, n, []string{"one", "two", "three"})
			working, mistaken := hosts[:2], hosts[2]
			startHosts(hosts...)
			snapshot := hosts[0].saveSnapshot()
			killHosts(hosts...)
			drill := newStaticHosts(t, &oracle.Network{Hosts: n.Hosts[3:]}, []string{"drill"}, "backup = []")[0]
			if procedure == "manual restore" {
				drill.restoreManually(snapshot, drill.staticURL(drill.PeerPort))
			} else {
				testkit.Contains(t, drill.KvdCluster("recover", "--from="+snapshot), "the result is a copy")
			}
			startHosts(drill)
			startHosts(hosts...)

			mistaken.Stop()
			n.Split([]int{0, 1, 3}, []int{2})
			awaitRecordedQuorum(t, working...)
			succeedWith(procedure, mistaken, snapshot, mistaken.staticURL(mistaken.PeerPort))
			revision := mistaken.putKey("greeting")
			awaitRecordedQuorum(t, working...)
			killHosts(working...)
			startHosts(working...)
			n.Heal()

			mistaken.WaitLog("a separate cluster has one, ")
			mistaken.awaitStatus("SEVERAL CLUSTERS")
			for _, h := range working {
				h.WaitLog("a separate cluster has three (revision " + fmt.Sprint(revision))
				h.awaitStatus("SEVERAL CLUSTERS")
				h.putKey("greeting")
			}
			drill.awaitStatus("healthy: ")
		})
	}
}

// awaitRecordedQuorum waits until the members would remember after a crash that they have had quorum until after now.
func awaitRecordedQuorum(t *testing.T, hosts ...*managed) {
	t.Helper()
	after := time.Now().Add(time.Second).UnixMilli() // The time of a recovery is transmitted as an age, so it is not exact.
	for _, h := range hosts {
		testkit.Eventually(t, h.Name+" records its quorum", func() bool {
			var periods [][2]int64
			text, _ := os.ReadFile(h.DataFile("member/kvd/quorum-periods.json")) // It may not exist yet.
			return json.Unmarshal(text, &periods) == nil && len(periods) > 0 && periods[len(periods)-1][1] > after
		})
	}
}

func TestARestoreStopsForNewerWritesAndExpires(t *testing.T) {
	t.Parallel()
	live, stale := t.TempDir(), filepath.Join(t.TempDir(), "stale")
	h := newStaticHosts(t, nil, []string{"one"}, fmt.Sprintf("backup = [%q]", "file://"+live))[0]
	startHosts(h)
	backedUp := h.putKey("early")
	waitBackup(t, nil, "file://"+live, backedUp)
	h.Stop()
	replaceTree(t, stale, live)
	database := testkit.Read(t, h.DataFile("member/snap/db"))
	startHosts(h)
	waitBackup(t, nil, "file://"+live, h.putKey("late"))
	h.Kill()
	testkit.Must(t, os.WriteFile(h.DataFile("member/snap/db"), []byte(database), 0o600)) // as if the crash had preceded the commit

	from := "--from=file://" + stale
	wantStopped := func(reason string) {
		t.Helper()
		said, err := h.TryKvdCluster("recover", from)
		if err == nil {
			t.Fatalf("the restore has not stopped:\n%s", said)
		}
		testkit.Contains(t, said, "nothing was changed", reason, fmt.Sprint("--revision ", backedUp))
	}
	wantStopped("this host has newer writes")
	h.loseMember()
	wantStopped("backup target file://" + live + " has newer writes")

	h.KvdCluster("recover", from, fmt.Sprint("--revision=", backedUp))
	h.expireRequest()
	h.Launch()
	h.WantFailure(t, 78, "the restored member was not started", `run "kvd cluster recover" again`)
	testkit.Contains(t, h.KvdCluster("recover"), "has not started yet")
	startHosts(h)
	if keys := strings.Fields(h.MustKvctl("get", "", "--prefix", "--keys-only")); !slices.Equal(keys, []string{"early"}) {
		t.Errorf("the keys are %q", keys)
	}
}

func TestARestoreKeepsTheWritesOfASuccessorWithoutABackup(t *testing.T) {
	t.Parallel()
	for _, isManual := range []bool{false, true} {
		t.Run(fmt.Sprint("manual=", isManual), func(t *testing.T) {
			t.Parallel()
			target := "file://" + t.TempDir()
			setting := fmt.Sprintf("backup = [%q]", target)
			hosts := newStaticHosts(t, nil, []string{"one", "two"}, setting)
			one, two := hosts[0], hosts[1]
			startHosts(hosts...)
			waitBackup(t, nil, target, one.putKey("early"))
			snapshot := one.saveSnapshot()
			killHosts(hosts...)
			for _, h := range hosts {
				h.loseMember()
				testkit.Must(t, os.WriteFile(h.ConfigFile, []byte(strings.Replace(testkit.Read(t, h.ConfigFile), setting, "", 1)), 0o600))
			}
			if isManual {
				one.restoreManually(snapshot, one.staticURL(one.PeerPort))
			} else {
				one.KvdCluster("recover", "--from="+target)
			}
			startHosts(one)
			two.rejoinStatic(one)
			one.awaitStatus("2 of 2 voters")
			one.putKey("late")
			killHosts(hosts...)
			wantRejected := func(h *managed, holder string) {
				t.Helper()
				said, err := h.TryKvdCluster("recover", "--from="+target)
				if err == nil {
					t.Fatalf("the restore has not stopped on %s:\n%s", h.Name, said)
				}
				testkit.Contains(t, said, "nothing was changed", holder, "has a higher revision in cluster", "--revision")
			}
			wantRejected(one, "this host")
			wantRejected(two, "this host")

			two.loseMember()
			one.Launch()
			testkit.Eventually(t, "the peer port is open", func() bool { return strings.Contains(one.Log(), "now serving peer") })
			wantRejected(two, one.staticURL(one.PeerPort))
		})
	}
}

func TestARestoreReplacesARestoredMemberThatHasNeverStarted(t *testing.T) {
	t.Parallel()
	target := "file://" + t.TempDir()
	h := newStaticHosts(t, nil, []string{"one"}, fmt.Sprintf("backup = [%q]", target))[0]
	startHosts(h)
	snapshot := h.saveSnapshot()
	waitBackup(t, nil, target, h.putKey("late"))
	h.Kill()
	h.restoreManually(snapshot, h.staticURL(h.PeerPort))
	h.KvdCluster("recover", "--from="+target)
	startHosts(h)
	testkit.Contains(t, h.MustKvctl("get", "late"), "late")
}

func TestARestoreOfTheStateBeforeADeletionDoesNotTakeItForANewerWrite(t *testing.T) {
	t.Parallel()
	target := "file://" + t.TempDir()
	h := newStaticHosts(t, nil, []string{"one"}, fmt.Sprintf("backup = [%q]", target))[0]
	startHosts(h)
	waitBackup(t, nil, target, h.putKey("app/key"))
	h.MustKvctl("del", "app/key")
	waitBackup(t, nil, target, h.putKey("late"))
	h.Stop()
	h.KvdCluster("recover", "--from="+target, "--before=deleted app/")
	startHosts(h)
	testkit.Contains(t, h.MustKvctl("get", "app/key"), "app/key")
}

func TestARestoreOfANamedGenerationStopsAtNewerWrites(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	target := "file://" + dir
	setting := fmt.Sprintf("backup = [%q]", target)
	h := newStaticHosts(t, nil, []string{"one"}, setting)[0]
	startHosts(h)
	early := h.putKey("early")
	waitBackup(t, nil, target, early)
	h.Kill()
	testkit.Must(t, os.WriteFile(h.ConfigFile, []byte(strings.Replace(testkit.Read(t, h.ConfigFile), setting, "", 1)), 0o600))
	startHosts(h)
	h.putKey("late")
	h.Kill()
	generation := "--generation=" + filepath.Base(testkit.Value(filepath.Glob(filepath.Join(dir, "0*")))(t)[0])
	said, _ := h.TryKvdCluster("recover", "--from="+target, generation)
	testkit.Contains(t, said, "nothing was changed", "this host has newer writes", fmt.Sprint("--revision ", early))
	h.KvdCluster("recover", "--from="+target, generation, fmt.Sprint("--revision=", early))
}

// The previous release begins the backup.
func TestRepeatedRestoresKeepTheBackupAndReuseNoRevision(t *testing.T) {
	t.Parallel()
	target := "file://" + t.TempDir()
	hosts := newStaticHosts(t, nil, []string{"one", "two"}, fmt.Sprintf("backup = [%q]", target))
	one, two := hosts[0], hosts[1]
	one.Server, two.Server = oracle.Previous(t), oracle.Previous(t)
	startHosts(hosts...)
	one.Server, two.Server = oracle.Kvd(t), oracle.Kvd(t)
	var written []string
	backUp := func(key string) {
		t.Helper()
		written = append(written, key)
		waitBackup(t, nil, target, one.putKey(key))
	}
	restoreAfterDisaster := func() {
		t.Helper()
		killHosts(hosts...)
		one.KvdCluster("recover", "--from="+target)
		startHosts(one)
		testkit.Contains(t, one.MustKvctl("get", "", "--prefix", "--keys-only"), written...)
	}
	backUp("by the previous release")
	snapshot := one.saveSnapshot()

	restoreAfterDisaster()
	backUp("by the first successor")
	two.rejoinStatic(one)
	moveLeader(hosts, two)
	backUp("under a later leader")
	testkit.Contains(t, two.Log(), "this member is uploading the backup")

	restoreAfterDisaster()
	backUp("by the second successor")

	// This host knows nothing of the revisions that the successors have used.
	other := newStaticHosts(t, nil, []string{"other"})[0]
	wantReset := watchThrough(t, one, other)
	one.Kill()
	other.KvdCluster("recover", "--from="+snapshot)
	startHosts(other)
	wantReset()
}
