package robust

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const (
	fleetVoters  = 3
	fleetSize    = fleetVoters + 1
	fleetClients = 3
)

// A fleet is three voters and a spare with all self-healing options. Its only operator is a
// supervisor that restarts failed processes, and a supplier that adds a fresh spare once the last
// one has been promoted.
//
// A fresh host takes the number and the client URL of the host that it succeeds, as it would behind
// a load balancer. The spare is marked as retired, because a learner serves no clients.
type fleet struct {
	*cluster
	deadAfter time.Duration
	volumes   [fleetSize]*volume
	disks     [fleetSize]*syncFilter
	conns     [fleetSize]*grpc.ClientConn
	traffic   *load // nil until the first load has begun

	supplied int // the number of hosts so far
	restarts int // by the supervisor
	turn     int // see nextVoter
}

// newFleet starts a fleet whose voters begin on the given binary.
func newFleet(t *testing.T, deadAfter time.Duration, initial oracle.Binary) *fleet {
	t.Helper()
	f := &fleet{cluster: newClusterOf(t, oracle.Kvd(t), oracle.ClusterOptions{}), deadAfter: deadAfter}
	for i := range fleetSize {
		f.volumes[i] = newVolume(t)
		f.disks[i] = newDurableSyncFilter(t)
	}
	for i := range fleetVoters {
		f.Append(f.newHost(i))
		f.Members[i].Binary = initial
	}
	for i, host := range f.Members {
		host.Cluster = f.initialCluster()
		f.boot(i)
		f.conns[i] = host.Dial(oracle.FastReconnect())
	}
	f.Append(f.newHost(fleetVoters))
	f.addSpare(fleetVoters)
	f.conns[fleetVoters] = f.Members[fleetVoters].Dial(oracle.FastReconnect())
	f.awaitHealed()
	return f
}

// newHost returns a host that has never run.
func (f *fleet) newHost(i int) *oracle.Member {
	host := f.NewMember(f.supplied, f.bin)
	host.Spawn = f.disks[i].spawn
	host.DataDir = filepath.Join(f.volumes[i].dir, "data")
	host.Args = append(host.Args, "--snapshot-count=500", "--snapshot-catchup-entries=200", "--local-socket="+socketOf(host.Options))
	priority := [fleetSize]int{0: 2, 1: 1, tieBreaker: 0, 3: 1}[i]
	host.Args = append(host.Args, "--auto-rejoin", "--auto-rejoin-interval=0s", "--autopilot", "--dead-after="+f.deadAfter.String(),
		fmt.Sprintf("--leader-priority=%d", priority))
	f.eraseData(i)
	f.supplied++
	return host
}

// eraseData removes the data directory from the volume of a host that is down.
func (f *fleet) eraseData(i int) {
	f.t.Helper()
	testkit.Must(f.t, os.RemoveAll(filepath.Join(f.volumes[i].dir, "data")))
	f.volumes[i].sync()
}

func socketOf(o oracle.Options) string { return filepath.Join(filepath.Dir(o.DataDir), "kvd.sock") }

// initialCluster lists all hosts at their configured peer URLs.
func (f *fleet) initialCluster() string {
	var all []string
	for _, host := range f.Members {
		all = append(all, host.Name+"="+host.PeerURL)
	}
	return strings.Join(all, ",")
}

// boot starts the process of a host with its current configuration. All its processes share a log.
func (f *fleet) boot(i int) {
	f.t.Helper()
	host := f.Members[i]
	f.t.Logf("%s %s boots", time.Now().Format("15:04:05.000"), host.Name)
	if host.LogFile() == "" { // It has never run.
		f.Launch(i)
	} else {
		host.Relaunch()
	}
}

// anyHost returns a random host that has power.
func (f *fleet) anyHost() int {
	for {
		if i := f.IntN(fleetSize); f.Members[i].Up() {
			return i
		}
	}
}

func (f *fleet) anyVoter() int {
	voters := f.Up()
	return voters[f.IntN(len(voters))]
}

// tieBreaker is the host with the leader priority 0.
const tieBreaker = 2

// anyReplaceableVoter returns a voter other than the tie-breaker, which an ordinary spare does not replace.
func (f *fleet) anyReplaceableVoter() int {
	voters := slices.DeleteFunc(f.Up(), func(i int) bool { return i == tieBreaker })
	return voters[f.IntN(len(voters))]
}

// nextVoter returns the voters that have power in turn. It leaves the seeded sequence alone, because
// the number of calls depends on timing.
func (f *fleet) nextVoter() int {
	voters := f.Up()
	f.turn++
	return voters[f.turn%len(voters)]
}

// oldHost returns a host that runs the previous release, or -1.
func (f *fleet) oldHost() int {
	return slices.IndexFunc(f.Members, func(host *oracle.Member) bool { return host.Binary != f.bin })
}

// await is testkit.Retry under the supervisor.
func (f *fleet) await(what string, try func(context.Context) error) {
	f.t.Helper()
	testkit.Retry(f.t, what, func(ctx context.Context) error {
		f.supervise()
		return try(ctx)
	})
}

// supervise applies Restart= and RestartPreventExitStatus= of the systemd unit. A restart must not
// hide a crash, so any status that kvd does not choose fails the test.
func (f *fleet) supervise() {
	f.t.Helper()
	for i, host := range f.Members {
		if !host.Up() || host.Running() {
			continue
		}
		switch exit := host.WaitExit(); exit.ExitCode() {
		case 0, 65, 78:
		case 1:
			f.t.Logf("%s has failed", host.Name)
			f.restarts++
			f.boot(i)
		default:
			f.t.Fatalf("%s has crashed: %s", host.Name, exit)
		}
	}
}

// awaitHealed waits until the hosts are three voters that accept writes, and a spare.
func (f *fleet) awaitHealed() {
	f.t.Helper()
	var before [fleetSize]int64
	for i := range before {
		before[i] = f.acknowledged(i)
	}
	for {
		replaced := -1
		f.await("the cluster heals", func(ctx context.Context) error {
			list, err := pb.NewClusterClient(f.conns[f.nextVoter()]).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
			if err != nil {
				return err
			}
			replaced = f.replacedHost(list.Members)
			if err := f.checkMembers(ctx, list.Members, replaced); err != nil || replaced >= 0 {
				return err
			}
			for _, i := range f.Up() {
				// Each client may have had one response on its way.
				if f.traffic != nil && f.acknowledged(i) <= before[i]+fleetClients {
					return fmt.Errorf("%s acknowledges no writes", f.Members[i].Name)
				}
			}
			return nil
		})
		if replaced < 0 {
			return
		}
		f.discard(replaced)
		f.addSpare(replaced)
	}
}

func (f *fleet) acknowledged(i int) int64 {
	if f.traffic == nil {
		return 0
	}
	return f.traffic.acked[i].Load()
}

// replacedHost returns the former voter whose place the spare has taken, or -1. That host must be
// dead, or have noticed its removal.
func (f *fleet) replacedHost(list []*pb.Member) int {
	if len(list) != fleetVoters || slices.ContainsFunc(list, (*pb.Member).GetIsLearner) {
		return -1
	}
	return slices.IndexFunc(f.Members, func(host *oracle.Member) bool {
		if host.Retired() || slices.ContainsFunc(list, func(m *pb.Member) bool { return m.Name == host.Name }) {
			return false
		}
		log := host.Log()
		return !host.Up() || strings.Contains(log, "so it stays out") || !host.Running() && strings.Contains(log, "removed from the cluster")
	})
}

// checkMembers returns an error unless the list consists of the hosts other than replaced, each of
// them runs as the listed member, and three of them vote. It then records which host is the spare.
func (f *fleet) checkMembers(ctx context.Context, list []*pb.Member, replaced int) error {
	voters := slices.DeleteFunc(slices.Clone(list), (*pb.Member).GetIsLearner)
	if len(voters) != fleetVoters || len(list) > fleetSize {
		return fmt.Errorf("the cluster has %d voters: %v", len(voters), list)
	}
	spare := replaced
	for i, host := range f.Members {
		if i == replaced {
			continue
		}
		at := slices.IndexFunc(list, func(m *pb.Member) bool {
			return m.Name == host.Name && slices.Equal(m.PeerURLs, []string{host.PeerURL})
		})
		if at < 0 {
			return fmt.Errorf("%s at %s is not among %v", host.Name, host.PeerURL, list)
		}
		status, err := pb.NewMaintenanceClient(f.conns[i]).Status(ctx, &pb.StatusRequest{})
		switch {
		case err != nil:
			return fmt.Errorf("%s: %w", host.Name, err)
		case status.Header.MemberId != list[at].ID || status.IsLearner != list[at].IsLearner || status.Leader == 0:
			return fmt.Errorf("%s is listed as %v, but reports %v", host.Name, list[at], status)
		case status.IsLearner && !host.Retired():
			return fmt.Errorf("%s has lost its vote", host.Name)
		case status.IsLearner:
			spare = i
		}
	}
	for i, host := range f.Members {
		host.SetRetired(i == spare)
	}
	return nil
}

// discard exchanges a host that autopilot has replaced for a fresh one.
func (f *fleet) discard(i int) {
	f.Kill(i)
	old, fresh := f.Members[i], f.newHost(i)
	f.t.Logf("%s the spare has replaced %s", time.Now().Format("15:04:05.000"), old.Name)
	fresh.ClientURL = old.ClientURL
	f.Replace(i, fresh)
}

// addSpare adds a fresh host as the guide to self-healing describes for static configuration.
func (f *fleet) addSpare(i int) {
	f.t.Helper()
	host := f.Members[i]
	host.SetRetired(true)
	f.await("a spare is added", func(ctx context.Context) error {
		return errOf(add(ctx, pb.NewClusterClient(f.conns[f.nextVoter()]), host.PeerURL, true))
	})
	for _, voter := range f.Up() { // The spare may fetch the member list from any of them.
		f.await("the voters know the spare", func(ctx context.Context) error {
			return errOf(pb.NewClusterClient(f.conns[voter]).MemberList(ctx, &pb.MemberListRequest{Linearizable: true}))
		})
	}
	host.Cluster, host.Existing = f.initialCluster(), true
	host.Args = append(host.Args, "--spare")
	f.boot(i)
}
