package cluster

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"kvd/internal/sim/plan"
	"kvd/internal/state/member"
)

const inspectionInterval = time.Second

// memberStatus is what a host's member has last said about itself.
type memberStatus struct {
	leader   member.ID
	term     uint64
	applied  uint64
	revision int64
	// lastRead is when the member last served a linearizable read.
	lastRead time.Duration
}

// inspect runs on each host, and queries the member through its local socket.
func (h *host) inspect() {
	for round := 0; ; {
		time.Sleep(inspectionInterval)
		process := h.service.process
		if !h.service.isRunning() {
			continue
		}
		conn := h.dialLocal()
		running, stop := context.WithCancel(context.Background())
		if !h.runsEtcd() { // The checks do not see etcd's messages.
			go h.probeReads(running, conn)
		}
		for ; !process.HasExited(); round++ {
			ctx, cancel := context.WithTimeout(running, 3*time.Second)
			h.inspectOnce(ctx, conn, round%5 == 0)
			cancel()
			time.Sleep(inspectionInterval)
		}
		stop()
		conn.Close()
	}
}

// dialLocal connects to the member as root. kvd's local socket needs no credentials, but etcd's does.
func (h *host) dialLocal() *grpc.ClientConn {
	e := &endpoint{host: h}
	logIn := func(ctx context.Context, method string, request, response any,
		conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		if h.runsEtcd() && h.world.setup.Auth && e.token == "" && method != pb.Auth_Authenticate_FullMethodName {
			e.token = h.world.clients.logIn(ctx, e, "root", rootPassword)
		}
		return e.forgetInvalidToken(withToken(ctx, e.token), method, request, response, conn, invoke, options...)
	}
	e.ClientConn = dial("unix://"+localSocket, grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithUnaryInterceptor(logIn))
	return e.ClientConn
}

func (h *host) inspectOnce(ctx context.Context, conn *grpc.ClientConn, thoroughly bool) {
	w := h.world
	status, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
	history := h.history()
	if err != nil || history == nil || !h.service.isRunning() {
		return
	}
	if status.Leader != 0 {
		s := h.service
		if h.status.leader == 0 || w.now()-s.ledAt > 2*inspectionInterval || s.ledAt < s.startedAt {
			s.ledSince = w.now()
		}
		s.ledAt = w.now()
	}
	h.status.leader = member.ID(status.Leader)
	h.status.term = status.RaftTerm
	h.status.revision = status.Header.Revision
	h.status.applied = status.RaftAppliedIndex
	mayHaveChanged := history.membersIndex <= history.reconfiguredIndex || thoroughly
	if mayHaveChanged && status.RaftAppliedIndex > history.membersIndex && h.isServing() {
		if list, err := pb.NewClusterClient(conn).MemberList(ctx, &pb.MemberListRequest{}); err == nil {
			history.members = list.Members
			history.membersIndex = status.RaftAppliedIndex
			history.maxVoters = max(history.maxVoters, history.voterCount())
		}
	}
	if thoroughly && h.isServing() {
		h.compareState(ctx, conn, status)
	}
	if status.IsLearner || !h.isServing() {
		return
	}
	// Write if the clients have not, because their credentials or addresses may be outdated.
	if w.now()-history.lastWrite > 3*time.Second {
		w.clients.writeLedger(ctx, h, pb.NewKVClient(conn), 0)
	}
	if thoroughly || w.now()-h.status.lastRead > 6*time.Second {
		if _, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte(markerKey)}); err == nil {
			h.status.lastRead = w.now()
		}
	}
}

// compareState checks that members have equal state at equal indexes.
func (h *host) compareState(ctx context.Context, conn *grpc.ClientConn, before *pb.StatusResponse) {
	w := h.world
	history := h.history()
	maintenance := pb.NewMaintenanceClient(conn)
	hash, err := maintenance.HashKV(ctx, &pb.HashKVRequest{})
	if err != nil {
		return
	}
	at := [2]int64{hash.HashRevision, hash.CompactRevision}
	if other, known := history.hashes[at]; known && other != hash.Hash {
		w.failf(plan.StatesDiffer, "the keys of %v at revision %d differ from those of another member", h, hash.HashRevision)
	}
	if _, known := history.hashes[at]; known {
		w.count(plan.CheckedStates)
	}
	history.hashes[at] = hash.Hash
	if h.runsEtcd() { // It advances its revision before its applied index, and may be delayed in between.
		return
	}
	// The fields of a status are not read atomically, so it counts only if nothing has changed.
	after, err := maintenance.Status(ctx, &pb.StatusRequest{})
	index := before.RaftAppliedIndex
	revision := before.Header.Revision
	if err != nil || after.RaftAppliedIndex != index || after.Header.Revision != revision {
		return
	}
	if other, known := history.states[index]; known && other != revision {
		w.failf(plan.StatesDiffer, "%v has revision %d at index %d, where another member has %d", h, revision, index, other)
	}
	history.states[index] = revision
}

// ledgerKeys returns the keys of the ledger that the member has, or nil if it does not respond.
func (h *host) ledgerKeys(serializable bool) map[string]bool {
	var keys map[string]bool
	h.call(func() {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		request := &pb.RangeRequest{
			Key: []byte(ledgerPrefix), RangeEnd: []byte(ledgerEnd), KeysOnly: true, Serializable: serializable,
		}
		response, err := pb.NewKVClient(h.dialLocal()).Range(ctx, request)
		if err != nil {
			return
		}
		keys = map[string]bool{}
		for _, kv := range response.Kvs {
			keys[string(kv.Key)] = true
		}
	})
	return keys
}
