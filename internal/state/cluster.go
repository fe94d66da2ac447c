package state

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
)

// Alarm is an alarm that a member has raised.
type Alarm struct {
	Member member.ID
	Type   pb.AlarmType
}

// row returns the alarm's row key, which is its serialized message.
func (a Alarm) row() []byte {
	return wire.AppendInt(wire.AppendInt(nil, 1, uint64(a.Member)), 2, uint64(a.Type))
}

func (a Alarm) compare(b Alarm) int {
	return cmp.Or(cmp.Compare(a.Type, b.Type), cmp.Compare(a.Member, b.Member))
}

func loadAlarms(r store.Reader) (alarms []Alarm, err error) {
	r.Scan(store.Alarm, nil, nil, func(key, _ []byte) bool {
		var a pb.AlarmMember
		if err = proto.Unmarshal(key, &a); err != nil {
			err = fmt.Errorf("row %x: %w", key, err)
			return false
		}
		alarms = append(alarms, Alarm{member.ID(a.MemberID), a.Alarm})
		return true
	})
	slices.SortFunc(alarms, Alarm.compare)
	return alarms, err
}

// alarm lists, activates or disarms alarms. An invalid request changes nothing and returns an empty
// list.
func (m *Machine) alarm(r *pb.AlarmRequest) Outcome {
	reply := &AlarmReply{Revision: m.keys.Revision()}
	a := Alarm{member.ID(r.MemberID), r.Alarm}
	at, raised := slices.BinarySearchFunc(m.alarms, a, Alarm.compare)
	switch {
	case r.Action == pb.AlarmRequest_GET:
		for _, a := range m.alarms {
			if r.Alarm == pb.AlarmType_NONE || a.Type == r.Alarm {
				reply.Alarms = append(reply.Alarms, a)
			}
		}
	case r.Action == pb.AlarmRequest_ACTIVATE && r.Alarm != pb.AlarmType_NONE:
		if !raised {
			m.alarms = slices.Insert(slices.Clone(m.alarms), at, a)
			m.batch.Put(store.Alarm, a.row(), []byte{})
		}
		reply.Alarms = []Alarm{a}
	case r.Action == pb.AlarmRequest_DEACTIVATE && raised:
		m.alarms = slices.Delete(slices.Clone(m.alarms), at, at+1)
		m.batch.Delete(store.Alarm, a.row())
		reply.Alarms = []Alarm{a}
	}
	return Outcome{Reply: reply}
}

// applyConfChange applies a membership change. Raft must be notified of every such entry, so for a
// rejected change the outcome carries a no-op change with node ID 0.
func (m *Machine) applyConfChange(cc *raftpb.ConfChange) Outcome {
	c, err := member.ParseChange(cc)
	if err == nil {
		err = m.members.Validate(c, m.options.MaxLearners)
	}
	if errors.Is(err, member.ErrTooManyLearners) && c.MaxLearners == 0 {
		// The consistent index advances only when rows are committed. Without a row, recovery from
		// a later crash would apply this entry again, possibly with a higher max-learners.
		m.members.WriteConfState(m.batch)
	}
	if err != nil {
		noop := proto.CloneOf(cc)
		noop.NodeId = new(uint64(0))
		return Outcome{Err: err, Change: noop}
	}
	m.members.Apply(c, m.batch)
	return Outcome{Reply: m.emptyReply(), Change: cc}
}

// ClusterVersion is the newest cluster version that this binary supports.
var ClusterVersion = member.Version{Major: 3, Minor: 7}

// StorageVersion is the key in the "meta" bucket that holds the version of the database schema.
const StorageVersion = "storageVersion"

func (m *Machine) setClusterVersion(index uint64, r *membershippb.ClusterVersionSetRequest) Outcome {
	v, err := member.ParseVersion(r.Ver)
	if err != nil {
		return Outcome{Fatal: &UnknownCommandError{index, fmt.Sprintf("it sets the cluster version to %q: %v", r.Ver, err)}}
	}
	if v.Line().Compare(ClusterVersion) > 0 {
		reason := fmt.Sprintf("it raises the cluster version to %s, but this version of kvd supports only %s", v, ClusterVersion)
		return Outcome{Fatal: &UnknownCommandError{index, reason}}
	}
	m.members.SetVersion(v, m.batch)
	m.setStorageVersion(v.Line())
	return Outcome{Reply: m.emptyReply()}
}

// setStorageVersion sets the schema version to the cluster version, as etcd does. Schemas before
// 3.6 do not have this row.
func (m *Machine) setStorageVersion(v member.Version) {
	if v == (member.Version{Major: 3}) {
		return // the cluster does not know the versions of all members yet
	}
	if v.Compare(member.Version{Major: 3, Minor: 6}) < 0 {
		m.batch.Delete(store.Meta, []byte(StorageVersion))
		return
	}
	m.batch.Put(store.Meta, []byte(StorageVersion), []byte(v.String()))
}

// fieldPublishTime is a kvd extension field of ClusterMemberAttrSetRequest, which etcd ignores. It holds the proposer's
// Unix time. The first publication in a cluster without data makes that the cluster's bootstrap time.
const fieldPublishTime = 52379

// NewPublication returns the request with which a member publishes its name and client URLs at the given time.
func NewPublication(id member.ID, name string, clientURLs []string, now time.Time) *Request {
	r := &membershippb.ClusterMemberAttrSetRequest{
		Member_ID: uint64(id), MemberAttributes: &membershippb.Attributes{Name: name, ClientUrls: clientURLs},
	}
	r.ProtoReflect().SetUnknown(wire.AppendInt(nil, fieldPublishTime, uint64(now.Unix())))
	return &Request{ClusterMemberAttrSet: r}
}

func (m *Machine) setAttributes(index uint64, r *membershippb.ClusterMemberAttrSetRequest) Outcome {
	isFirst := m.keys.Revision() == 1 && !slices.ContainsFunc(m.members.Members(), member.Member.HasRun)
	if seconds := wire.Find(r.ProtoReflect().GetUnknown(), fieldPublishTime).Uint; isFirst && seconds != 0 {
		m.members.SetBootstrapTime(time.Unix(int64(seconds), 0).UTC(), m.batch)
	}
	a := r.GetMemberAttributes()
	err := m.members.SetAttributes(member.ID(r.Member_ID), a.GetName(), a.GetClientUrls(), m.batch)
	switch {
	case errors.Is(err, member.ErrRemoved):
		return Outcome{Err: err}
	case err != nil:
		return Outcome{Fatal: fmt.Errorf("log entry %d cannot be applied: %w: this member does not know member %s, "+
			"probably because max-learners differed between the members when it was added; set the same value on all members, "+
			"then run 'kvd member rejoin' on this host", index, ErrUnknownMember, member.ID(r.Member_ID))}
	}
	return Outcome{Reply: m.emptyReply()}
}

func (m *Machine) setDowngrade(r *membershippb.DowngradeInfoSetRequest) Outcome {
	var d member.Downgrade
	if r.Enabled {
		d = member.Downgrade{Enabled: true, Target: r.Ver}
	}
	m.members.SetDowngrade(d, m.batch)
	return Outcome{Reply: m.emptyReply()}
}
