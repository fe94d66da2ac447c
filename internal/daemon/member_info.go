package daemon

import (
	"context"
	"fmt"
	"strconv"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/api"
	"kvd/internal/api/httpapi"
	"kvd/internal/doctor/notice"
	"kvd/internal/doctor/symptom"
	"kvd/internal/replica"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
)

// memberInfo provides the member state that the HTTP endpoints report. Those endpoints are served
// before the member is open, and report it as unhealthy until then. It is safe for concurrent use.
type memberInfo struct {
	status  *managerStatus
	notices *notice.Board
	live    atomic.Pointer[liveMember] // nil until the member is open
}

type liveMember struct {
	*replica.Replica
	services  *api.Server
	disks     *diskMonitor
	transport *peer.Transport
}

// httpMember returns the callbacks through which the HTTP API reads the member's state.
func (i *memberInfo) httpMember() httpapi.Member {
	return httpapi.Member{
		Versions:      i.versions,
		Alarms:        i.alarms,
		Leader:        i.hasLeader,
		Learner:       i.learner,
		Symptoms:      i.symptoms,
		Authenticates: i.authEnabled,
		Read:          i.probe,
		Vars:          map[string]func() any{"raft.status": i.raftStatus},
	}
}

func (i *memberInfo) versions() httpapi.Versions {
	v := httpapi.Versions{Server: member.EtcdVersion}
	live := i.live.Load()
	if live == nil {
		return v
	}
	if cluster := live.View().Members.ClusterVersion(); cluster.Known() {
		v.Cluster = cluster.String()
		v.Storage = cluster.Line().String()
	}
	return v
}

func (i *memberInfo) alarms() []string {
	live := i.live.Load()
	if live == nil {
		return nil
	}
	var names []string
	for _, alarm := range live.View().Alarms {
		names = append(names, alarm.Type.String())
	}
	return names
}

func (i *memberInfo) symptoms() symptom.List {
	live := i.live.Load()
	if live == nil {
		return nil
	}
	return symptom.Merge(live.Status().Condition.Symptoms(), i.warnings())
}

// warnings returns the symptoms that are detected outside the replica. They are only reported: the
// replica, the restart coordinator and the autopilot never see them.
func (i *memberInfo) warnings() symptom.List {
	live := i.live.Load()
	if live == nil {
		return nil
	}
	return symptom.Merge(live.disks.symptoms(), live.transport.Symptoms())
}

func (i *memberInfo) hasLeader() bool {
	live := i.live.Load()
	return live != nil && live.Status().Leader != 0
}

func (i *memberInfo) learner() bool {
	live := i.live.Load()
	if live == nil {
		return false
	}
	self, _ := live.View().Members.Member(member.ID(live.Status().Member))
	return self.Learner
}

// authEnabled reports whether authentication is enabled.
func (i *memberInfo) authEnabled() bool {
	live := i.live.Load()
	return live != nil && live.View().Users.Enabled()
}

// probe reads one key as a client would, with either a serializable or a linearizable read.
func (i *memberInfo) probe(ctx context.Context, serializable bool) error {
	live := i.live.Load()
	if live == nil {
		return fmt.Errorf("the member is not open yet: %s", i.status.last())
	}
	_, _, err := live.services.Range(ctx, &pb.RangeRequest{
		Key: []byte{0}, RangeEnd: []byte{0}, KeysOnly: true, Limit: 1, Serializable: serializable,
	})
	return err
}

// raftStatus returns the Raft status in etcd's format.
func (i *memberInfo) raftStatus() any {
	live := i.live.Load()
	if live == nil {
		return nil
	}
	s := live.Status()
	hex := func(id uint64) string { return strconv.FormatUint(id, 16) }
	return map[string]any{
		"id": hex(s.Member), "term": s.Term, "commit": s.Commit, "lead": hex(s.Leader),
		"raftState": s.State.String(), "applied": s.Applied,
	}
}
