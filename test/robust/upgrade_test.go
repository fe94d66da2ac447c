package robust

import (
	"context"
	"encoding/binary"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/bootstrap"
	"kvd/internal/cluster/survey"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// The versions of kvd between which the members change.
const (
	previousRelease = "previous"
	thisVersion     = "current"
)

func kvdAt(t *testing.T, version string) oracle.Binary {
	t.Helper()
	if version == thisVersion {
		return oracle.Kvd(t)
	}
	return oracle.Previous(t)
}

// An upgrade is a cluster of three voters under load, whose third member the test replaces.
type upgrade struct {
	*oracle.Cluster
	t      *testing.T
	filter *peerFilter
	client *clientv3.Client // of the first member
	load   *mixedLoad
	oldID  uint64 // of the third member
}

func startUpgrade(t *testing.T, version string, args ...string) *upgrade {
	t.Helper()
	u := &upgrade{t: t, filter: &peerFilter{t: t}}
	u.Cluster = oracle.StartCluster(t, []oracle.Binary{kvdAt(t, version)}, oracle.ClusterOptions{
		Args:   args,
		Member: func(_ int, o *oracle.Options) { u.place(o) },
	})
	u.client = u.Client(t, 0)
	u.oldID = awaitMembers(t, u.client, "m1", "m2", "m3")["m3"]
	u.load = startMixedLoad(t, u.Cluster)
	u.load.waitWrites(20)
	return u
}

// place gives a member a local socket, and puts the filter in front of its peer port.
func (u *upgrade) place(o *oracle.Options) {
	address := testkit.FreeAddress(u.t)
	o.PeerURL = u.filter.relay(address)
	o.DataDir = filepath.Join(shortTempDir(u.t), "data")
	o.Args = append(o.Args, "--listen-peer-urls=http://"+address, "--local-socket="+socketOf(*o))
}

// shortTempDir returns a directory whose path is short enough for a socket, whatever the test's name.
func shortTempDir(t *testing.T) string {
	t.Helper()
	dir := testkit.Value(os.MkdirTemp("", "kvd-test-"))(t) //nolint:usetesting // TempDir includes the test's name
	t.Cleanup(func() { os.RemoveAll(dir) })
	return dir
}

// relaunch starts a member on the given version, unless it runs that version, and does not wait for it.
func (u *upgrade) relaunch(version string, m *oracle.Member) {
	u.t.Helper()
	bin := kvdAt(u.t, version)
	if m.Running() && m.Binary == bin {
		return
	}
	if m.Running() {
		m.Stop()
	}
	m.Binary = bin
	m.Relaunch()
}

// roll restarts members on the given version, one at a time.
func (u *upgrade) roll(version string, members ...*oracle.Member) {
	u.t.Helper()
	for _, m := range members {
		u.relaunch(version, m)
		m.WaitReady()
	}
}

// members returns the member list.
func (u *upgrade) members() (members []*pb.Member) {
	u.t.Helper()
	testkit.Retry(u.t, "the member list", func(ctx context.Context) error {
		list, err := u.client.MemberList(ctx)
		if err == nil {
			members = list.Members
		}
		return err
	})
	return members
}

// wantStopRefused checks that a voter may not stop, and that the vacancy is the reason.
func (u *upgrade) wantStopRefused(m *oracle.Member) {
	u.t.Helper()
	testkit.Retry(u.t, m.Name+" waits for the replacement", func(context.Context) error {
		out, err := oracle.Kvctl(u.t).Run(u.t, "member", "may-stop", "--endpoints=unix://"+socketOf(m.Options))
		if err == nil {
			u.t.Fatalf("%s may stop during the replacement: %s", m.Name, out)
		}
		if !strings.Contains(out, "to take the place of a removed voter") {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	})
}

// finish checks that the replacement has led to the given voters, and that no write was lost. It then
// upgrades the members that run the previous release, after which no record of the vacancy may remain.
func (u *upgrade) finish(voters ...string) {
	u.t.Helper()
	if awaitMembers(u.t, u.client, voters...)[voters[2]] == u.oldID {
		u.t.Fatal("the third member has not been replaced")
	}
	u.load.waitWrites(20)
	u.load.finish()
	for _, i := range runningMembers(u.Cluster) {
		u.roll(thisVersion, u.Members[i])
	}
	awaitVacancyRecord(u.t, u.client, false)
	awaitMembers(u.t, u.client, voters...)
	checkHashes(u.t, u.Cluster)
}

func awaitVacancyRecord(t *testing.T, client *clientv3.Client, want bool) {
	t.Helper()
	testkit.Retry(t, fmt.Sprint("the vacancy is recorded: ", want), func(ctx context.Context) error {
		lease, err := client.TimeToLive(ctx, clientv3.LeaseID(survey.VacancyLease))
		if err == nil && (lease.GrantedTTL > 0) != want {
			return fmt.Errorf("the record is %d", lease.GrantedTTL)
		}
		return err
	})
}

// runRejoin runs "kvd member rejoin" for a stopped member. The command leaves a learner that has not started.
func runRejoin(t *testing.T, kvd oracle.Binary, m *oracle.Member) {
	t.Helper()
	kvd.MustRun(t, "member", "rejoin", "--yes", "--name="+m.Name, "--data-dir="+m.DataDir,
		"--listen-peer-urls="+m.PeerURL, "--initial-advertise-peer-urls="+m.PeerURL)
}

func TestVersionChangesDuringAMemberRejoin(t *testing.T) {
	t.Parallel()
	for _, test := range []struct{ from, to, command string }{
		{previousRelease, thisVersion, previousRelease},
		{previousRelease, thisVersion, thisVersion},
		{thisVersion, previousRelease, thisVersion},
	} {
		t.Run(fmt.Sprintf("%s to %s with the command of %s", test.from, test.to, test.command), func(t *testing.T) {
			testkit.LongIf(t, test.command != thisVersion)
			t.Parallel()
			u := startUpgrade(t, test.from)
			first, second, host := u.Members[0], u.Members[1], u.Members[2]
			host.Stop()
			runRejoin(t, kvdAt(t, test.command), host)
			u.roll(test.to, first)
			u.wantStopRefused(first)
			u.wantStopRefused(second)

			// The learner is promoted among voters of both versions.
			u.roll(test.to, host)
			awaitMembers(t, u.client, "m1", "m2", "m3")
			u.roll(test.to, second)
			u.finish("m1", "m2", "m3")
		})
	}
}

func TestVersionChangesBetweenTheStepsOfAnAutoRejoin(t *testing.T) {
	t.Parallel()
	type versions struct{ host, helpers string }
	oldHost, oldHelpers := versions{previousRelease, thisVersion}, versions{thisVersion, previousRelease}
	allOld, allNew := versions{previousRelease, previousRelease}, versions{thisVersion, thisVersion}
	// In the step "replacement", a helper removes the member and adds the learner.
	for name, test := range map[string]struct{ intent, replacement, join versions }{
		"upgrade after the intent":        {allOld, oldHost, allNew},
		"upgrade after the replacement":   {oldHelpers, oldHelpers, oldHost},
		"downgrade after the intent":      {allNew, allOld, oldHelpers},
		"downgrade after the replacement": {oldHelpers, oldHost, allOld},
	} {
		t.Run(name, func(t *testing.T) {
			testkit.LongIf(t, strings.HasSuffix(name, "after the replacement"))
			t.Parallel()
			u := startUpgrade(t, test.intent.helpers, "--auto-rejoin")
			helpers, host := u.Members[:2], u.Members[2]
			u.roll(test.intent.host, host)
			awaitFile(t, filepath.Join(host.DataDir+"-rejoin", "member.json"), `"m1"`, `"m2"`)
			host.Stop()
			testkit.Must(t, os.WriteFile(filepath.Join(host.DataDir, "member", "snap", "db"), []byte(strings.Repeat("x", 1<<16)), 0o600))

			// The host asks for each step with one request, and for the next only after the response.
			request := []byte(`"act":true`)
			u.filter.drop(request, 0)
			change := func(v versions) {
				u.roll(v.helpers, helpers...)
				u.relaunch(v.host, host)
			}
			stepUntil := func(isDone func() bool) {
				testkit.Eventually(t, "the step is done", func() bool {
					if isDone() {
						return true
					}
					u.filter.drop(request, 1)
					u.filter.awaitDrop()
					return false
				})
			}
			progress := filepath.Join(host.DataDir, bootstrap.AutoRejoinFile)
			change(test.intent)
			stepUntil(func() bool {
				text, _ := os.ReadFile(progress)
				return strings.Contains(string(text), `"intent"`)
			})
			awaitFile(t, progress, `"rejected"`)
			change(test.replacement)
			stepUntil(func() bool {
				return !slices.ContainsFunc(u.members(), func(m *pb.Member) bool { return m.GetID() == u.oldID })
			})
			stepUntil(func() bool { return slices.ContainsFunc(u.members(), (*pb.Member).GetIsLearner) })
			u.wantStopRefused(helpers[0])
			change(test.join)
			u.filter.passAll()
			u.finish("m1", "m2", "m3")
		})
	}
}

func TestAutopilotFinishesTheReplacementOfAnotherVersion(t *testing.T) {
	t.Parallel()
	for from, to := range map[string]string{previousRelease: thisVersion, thisVersion: previousRelease} {
		t.Run(from+" to "+to, func(t *testing.T) {
			testkit.LongIf(t, from == thisVersion)
			t.Parallel()
			u := startUpgrade(t, from, "--autopilot", "--dead-after="+shortDeadAfter)
			first, second := u.Members[0], u.Members[1]
			options := oracle.Options{Learner: true, Args: []string{"--spare"}}
			u.place(&options)
			var spare *oracle.Member
			u.load.changeMembers(func() { spare = u.AddMember(kvdAt(t, from), options) })
			for _, m := range u.Members[:2] { // A leader replaces only a voter whose role it knows.
				awaitFile(t, filepath.Join(m.DataDir, "member", "kvd", "roles.json"), fmt.Sprint(u.oldID))
			}

			// The leader commits the record, but cannot replicate the removal until the spare is down. These
			// bytes are the type and the member ID in a raftpb.ConfChange.
			u.filter.drop(binary.AppendUvarint([]byte{0x10, 0x01, 0x18}, u.oldID), 0)
			u.Members[2].Kill()
			u.filter.awaitDrop()
			spare.Kill()
			u.relaunch(to, first)
			u.relaunch(to, second)
			u.filter.passAll()
			awaitMembers(t, u.client, "m1", "m2", "m4*")
			awaitVacancyRecord(t, u.client, true)
			u.wantStopRefused(first)
			spare.Learner = false // It counts as ready once it has been promoted.
			u.roll(to, spare)
			u.finish("m1", "m2", "m4")
		})
	}
}

func TestThePreviousReleaseStartsWithTheFilesOfThisVersion(t *testing.T) {
	t.Parallel()
	n := oracle.NewNetworkOf(t, 4) // A member on loopback does not record its address.
	var hosts []*managed
	for i, name := range []string{"one", "lost", "two", "three"} {
		h := oracle.NewHost(t, name)
		h.Wrapper, h.IP = n.Hosts[i].Enter(), n.Hosts[i].Address
		hosts = append(hosts, &managed{Host: h, t: t})
	}
	one, lost := hosts[0], hosts[1]
	one.KvdCluster("create", "--auto-rejoin", "--autopilot")
	formCluster(t, one, lost)
	lost.Kill()
	one.Kill()
	one.KvdCluster("recover")
	hosts = formCluster(t, slices.Delete(hosts, 1, 2)...)
	members := one.MustKvctl("member", "list")
	awaitFile(t, one.DataFile("member/kvd/recovery.json"), lost.peerURLs()...)
	for _, h := range hosts {
		awaitFile(t, h.DataFile("member/kvd/roles.json"))
		awaitFile(t, h.DataFile("tls/address.json"))
		awaitFile(t, filepath.Join(h.DataFile("")+"-rejoin", "address.json"))
		awaitFile(t, filepath.Join(h.DataFile("")+"-rejoin", "member.json"), `"member"`, `"since"`)
		awaitFile(t, filepath.Join(h.DataFile("")+"-rejoin", "service.json"), `"mount"`)
	}

	// A running member deletes the marker within seconds, so the test writes it.
	marker := hosts[1].DataFile("member/kvd/unverified-copy")
	hosts[1].Stop()
	testkit.Must(t, os.WriteFile(marker, []byte("1"), 0o600))
	hosts[0], hosts[1] = hosts[1], hosts[0]
	var written []string
	for _, version := range []string{previousRelease, thisVersion} {
		for _, h := range hosts {
			if h.Running() {
				h.Stop()
			}
			h.Binary = kvdAt(t, version)
			h.Restart()
			key, client := h.Name+"/"+version, h.Client()
			testkit.Retry(t, "a write", func(ctx context.Context) error { return errOf(client.Put(ctx, key, "")) })
			written = append(written, key)
		}
		hashes := map[string]bool{}
		for _, h := range hosts {
			testkit.Contains(t, h.MustKvctl("get", "", "--prefix", "--keys-only"), written...)
			hashes[h.MustKvctl("endpoint", "hashkv")[len("unix://"+h.Socket()):]] = true
		}
		if now := one.MustKvctl("member", "list"); now != members || len(hashes) != 1 {
			t.Fatalf("on %s, the hashes are %v and the members are\n%s\nwant\n%s", version, hashes, now, members)
		}
	}
	testkit.Eventually(t, "the copy is verified", func() bool { return os.IsNotExist(errOf(os.Stat(marker))) })
}

func TestEtcdReplicatesTheRecordOfAVacancy(t *testing.T) {
	t.Parallel()
	c := oracle.StartCluster(t, binariesOf(t, "eek"), oracle.ClusterOptions{})
	client, host := c.Client(t, 0), c.Members[2]
	load := startMixedLoad(t, c)
	load.waitWrites(20)
	host.Stop()
	runRejoin(t, host.Binary, host)
	awaitVacancyRecord(t, client, true)
	c.Members[1].Stop()
	c.Members[1].Restart()
	c.MoveLeader(1)
	awaitVacancyRecord(t, client, true)

	host.Restart()
	awaitMembers(t, client, "m1", "m2", "m3")
	load.waitWrites(20)
	load.finish()
	awaitVacancyRecord(t, client, false)
	checkHashes(t, c)
}
