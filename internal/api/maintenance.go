package api

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/membershippb"
	"go.etcd.io/etcd/api/v3/version"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"kvd/internal/base/clock"
	"kvd/internal/base/etcdversion"
	"kvd/internal/health"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/transport/rpc"
)

// maintenance implements the Maintenance service.
type maintenance struct {
	core
	commands         *proposer
	health           *healthService
	autopilot        Autopilot
	notices          *health.Board
	warnings         func() health.Problems                                             // see Dependencies.Warnings
	checkDiskSpace   func(bytes int64) error                                            // see Dependencies.CheckDiskSpace
	raiseHeldVersion func(ctx context.Context, dryRun bool) (etcdversion.Change, error) // see Dependencies.RaiseVersion
	restoreVersion   func(context.Context) error                                        // see Dependencies.RestoreVersion
}

func (m *maintenance) register(d *dispatcher) {
	unary(d, rpc.Alarm, decodeProto[pb.AlarmRequest], m.alarm)
	unary(d, rpc.Status, decodeProto[pb.StatusRequest], m.status)
	unary(d, rpc.Defragment, decodeProto[pb.DefragmentRequest], m.defragment)
	unary(d, rpc.Hash, decodeProto[pb.HashRequest], m.hash)
	unary(d, rpc.HashKV, decodeProto[pb.HashKVRequest], m.hashKV)
	unary(d, rpc.MoveLeader, decodeProto[pb.MoveLeaderRequest], m.moveLeader)
	unary(d, rpc.Downgrade, decodeProto[pb.DowngradeRequest], m.downgrade)
	unary(d, rpc.RaiseVersion, decodeProto[wrapperspb.BoolValue], m.raiseVersion)
	stream(d, rpc.Snapshot, m.snapshot)
}

func (m *maintenance) alarm(ctx context.Context, r *pb.AlarmRequest, _ []byte) (any, error) {
	return m.commands.propose(ctx, &state.Request{Alarm: r}, nil)
}

func (m *maintenance) status(ctx context.Context, _ *pb.StatusRequest, encoded []byte) (any, error) {
	raft := m.member.Status()
	v := m.member.View()
	job := v.Members.Downgrade()
	self, _ := v.Members.Member(m.memberID)
	reply := &pb.StatusResponse{
		Header:           m.protoHeader(v),
		Version:          version.Version,
		DbSize:           m.store.Size(),
		Leader:           raft.Leader,
		RaftIndex:        max(raft.Commit, v.Applied), // The two values are not read atomically.
		RaftTerm:         v.Term,
		RaftAppliedIndex: v.Applied,
		DbSizeInUse:      m.store.InUse(),
		IsLearner:        self.Learner,
		StorageVersion:   storageVersion(v),
		DbSizeQuota:      m.o.QuotaBytes,
		DowngradeInfo:    &pb.DowngradeInfo{Enabled: job.Enabled, TargetVersion: job.Target},
	}
	if raft.Leader == 0 {
		reply.Errors = append(reply.Errors, "etcdserver: no leader")
	}
	if !m.gate.isOpen.Load() {
		reply.Errors = append(reply.Errors, errNotCaughtUp.Error())
	}
	for _, alarm := range v.Alarms {
		reply.Errors = append(reply.Errors, (&pb.AlarmMember{MemberID: uint64(alarm.Member), Alarm: alarm.Type}).String())
	}
	report := health.Report{
		Problems: raft.Condition.Problems(), Notices: m.notices.Current(), Spare: m.autopilot.IsSpare(), Errors: reply.Errors,
	}
	if m.warnings != nil {
		report.Problems = health.Merge(report.Problems, m.warnings())
	}
	reply.Errors = report.StatusErrors(len(rpc.Metadata(ctx, health.WarningsKey)) > 0, len(rpc.Metadata(ctx, health.NoticesKey)) > 0)
	if !health.IsRequested(encoded) {
		return reply, nil
	}
	fields, err := report.Encode()
	reply.ProtoReflect().SetUnknown(fields)
	return reply, err
}

// storageVersion returns the version of the storage format, which follows the cluster version.
// Clusters before 3.6 have none.
func storageVersion(v *state.View) string {
	cluster := v.Members.ClusterVersion()
	if cluster.Compare(member.Version{Major: 3, Minor: 6}) < 0 {
		return ""
	}
	return cluster.Line().String()
}

// defragment defragments the database if the disk has enough space for a copy. A full disk would
// make the member exit at its next write.
func (m *maintenance) defragment(ctx context.Context, _ *pb.DefragmentRequest, _ []byte) (any, error) {
	m.awaitCompaction(ctx)
	if err := m.checkDiskSpace(m.store.InUse() + int64(m.member.Pending())); err != nil {
		return nil, status.Errorf(codes.ResourceExhausted, "etcdserver: cannot defragment the database: %v", err)
	}
	if err := m.defragmentStore(ctx); err != nil {
		return nil, err
	}
	return &pb.DefragmentResponse{}, nil
}

const (
	maxCompactionWait = time.Minute
	compactionPoll    = 10 * time.Millisecond
)

// awaitCompaction waits until the compacted records have been removed, so that a defragmentation does not copy them. It
// leaves most of the caller's time for the defragmentation.
func (m *maintenance) awaitCompaction(ctx context.Context) {
	limit := maxCompactionWait
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)/4)
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	compacted := m.member.View().Keys.Compacted()
	for m.member.View().Swept < compacted {
		if clock.Sleep(ctx, compactionPoll) != nil {
			return
		}
	}
}

// defragmentStore defragments this member's database. If configured, the health service reports
// NOT_SERVING in the meantime.
func (m *maintenance) defragmentStore(ctx context.Context) error {
	if m.o.NotServingOnDefrag {
		m.health.addDefragmentations(1)
		defer m.health.addDefragmentations(-1)
	}
	return m.member.Defragment(ctx)
}

// hash flushes pending writes and returns the hash of all rows in the database.
func (m *maintenance) hash(ctx context.Context, _ *pb.HashRequest, _ []byte) (any, error) {
	began := time.Now()
	v := m.member.View()
	if err := m.member.Flush(ctx); err != nil {
		return nil, err
	}
	sum, err := m.store.Hash()
	if err != nil {
		return nil, err
	}
	m.metrics.hash.Observe(time.Since(began).Seconds())
	return &pb.HashResponse{Header: m.protoHeader(v), Hash: sum}, nil
}

func (m *maintenance) hashKV(ctx context.Context, r *pb.HashKVRequest, _ []byte) (any, error) {
	type sum struct {
		hash          uint32
		compacted, at int64
	}
	began := time.Now()
	isAdmin := func(v *state.View) error { return permitAdmin(ctx, v) }
	v, s, err := read(&m.core, isAdmin, func(v *state.View) (s sum, err error) {
		if err := m.member.Flush(ctx); err != nil {
			return s, err
		}
		s.hash, s.compacted, s.at, err = v.Keys.HashKV(r.Revision)
		return s, err
	})
	if err != nil {
		return nil, err
	}
	m.metrics.hashKV.Observe(time.Since(began).Seconds())
	return &pb.HashKVResponse{Header: m.protoHeader(v), Hash: s.hash, CompactRevision: s.compacted, HashRevision: s.at}, nil
}

func (m *maintenance) moveLeader(ctx context.Context, r *pb.MoveLeaderRequest, _ []byte) (any, error) {
	if m.member.Status().Leader != uint64(m.memberID) {
		return nil, errNotLeader
	}
	to, ok := m.member.View().Members.Member(member.ID(r.TargetID))
	if !ok || to.Learner {
		return nil, errBadTransferee
	}
	m.autopilot.AnnouncePin(ctx, to.ID)
	if to.ID != m.memberID {
		if err := m.member.Transfer(ctx, to.ID); err != nil {
			return nil, err
		}
	}
	return &pb.MoveLeaderResponse{}, nil
}

// raiseVersion raises a held cluster version; see etcdversion.RaiseMethod.
func (m *maintenance) raiseVersion(ctx context.Context, dryRun *wrapperspb.BoolValue, _ []byte) (any, error) {
	if m.raiseHeldVersion == nil {
		return nil, errUnknownMethod
	}
	change, err := m.raiseHeldVersion(ctx, dryRun.GetValue())
	if errors.Is(err, etcdversion.ErrCannotRaise) {
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	if err != nil {
		return nil, err
	}
	encoded, err := json.Marshal(change)
	return wrapperspb.Bytes(encoded), err
}

// downgrade validates, starts or cancels a downgrade by one minor version.
func (m *maintenance) downgrade(ctx context.Context, r *pb.DowngradeRequest, _ []byte) (any, error) {
	before := m.member.View().Members.ClusterVersion()
	var err error
	switch r.Action {
	case pb.DowngradeRequest_VALIDATE:
		_, err = m.checkDowngrade(ctx, r.Version)
	case pb.DowngradeRequest_ENABLE:
		var target member.Version
		if target, err = m.checkDowngrade(ctx, r.Version); err == nil {
			err = m.setDowngrade(ctx, &membershippb.DowngradeInfoSetRequest{Enabled: true, Ver: target.String()})
		}
	case pb.DowngradeRequest_CANCEL:
		err = m.cancelDowngrade(ctx)
	default:
		err = errUnknownMethod
	}
	if err != nil {
		return nil, err
	}
	v := m.member.View()
	cluster := v.Members.ClusterVersion()
	if r.Action == pb.DowngradeRequest_CANCEL {
		cluster = before // etcd responds before it restores the version.
	}
	return &pb.DowngradeResponse{
		Header:  m.protoHeader(v),
		Version: fmt.Sprintf("%d.%d", cluster.Major, cluster.Minor),
	}, nil
}

func (m *maintenance) checkDowngrade(ctx context.Context, text string) (target member.Version, err error) {
	if target, err = parseTarget(text); err != nil {
		return target, errVersionFormat
	}
	if !m.member.View().Members.ClusterVersion().Known() {
		return target, errVersionUnknown
	}
	if err := m.member.Barrier(ctx); err != nil {
		return target, err
	}
	members := m.member.View().Members
	cluster := members.ClusterVersion()
	switch {
	case target.Major != cluster.Major || target.Minor+1 != cluster.Minor:
		return target, errVersionTarget
	case members.Downgrade().Enabled:
		return target, errDowngradeRunning
	case cluster.Held(): // The target is two minor versions below this member's.
		return target, errVersionTarget
	}
	return target, nil
}

// parseTarget parses the target version of a downgrade. It accepts and ignores a patch number and a
// suffix.
func parseTarget(text string) (member.Version, error) {
	numbers, _, _ := strings.Cut(text, "+")
	numbers, _, _ = strings.Cut(numbers, "-")
	if numbers != text && strings.Count(numbers, ".") != 2 {
		return member.Version{}, errVersionFormat
	}
	v, err := member.ParseVersion(numbers)
	return v.Line(), err
}

func (m *maintenance) cancelDowngrade(ctx context.Context) error {
	if err := m.member.Barrier(ctx); err != nil {
		return err
	}
	if !m.member.View().Members.Downgrade().Enabled {
		return nil // as in etcd
	}
	if m.restoreVersion != nil {
		if err := m.restoreVersion(ctx); err != nil {
			return err
		}
	}
	return m.setDowngrade(ctx, &membershippb.DowngradeInfoSetRequest{})
}

func (m *maintenance) setDowngrade(ctx context.Context, r *membershippb.DowngradeInfoSetRequest) error {
	_, err := m.member.Propose(ctx, &state.Request{DowngradeInfoSet: r}, nil)
	return err
}
