package replica

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/state"
	"kvd/internal/state/auth"
)

// ownProposals tracks the proposals that the loop itself makes and whose results it needs. They go
// through the inbox like client proposals, under the same limits. The loop must not block, so it
// polls for their outcomes in every round.
type ownProposals struct {
	start   func(*state.Request) (*waiter, error) // proposes a command
	free    func(*waiter)                         // releases a completed waiter
	pending []ownProposal
}

// ownEntry encodes a command that this member issues itself. If authentication is enabled, the
// command runs as root.
func (r *Replica) ownEntry(request *state.Request) (proposal, error) {
	request.Header = &pb.RequestHeader{ID: r.ids.Next()}
	if users := r.view.Load().Users; users.Enabled() {
		request.Header.Username = auth.Root
		request.Header.AuthRevision = users.Revision()
	}
	data, err := state.Encode(request, nil)
	return proposal{id: request.Header.ID, kind: raftpb.EntryNormal, data: data}, err
}

// startOwn proposes a command that this member issues itself, and returns its waiter.
func (r *Replica) startOwn(request *state.Request) (*waiter, error) {
	if r.overloaded(request) {
		return nil, ErrTooManyRequests
	}
	p, err := r.ownEntry(request)
	if err != nil {
		return nil, err
	}
	return r.startWaiting(context.Background(), p)
}

// ownProposal is a proposal in flight, with its callback.
type ownProposal struct {
	waiter   *waiter
	callback func(error)
}

// send proposes a command. The loop calls the callback with the result within the request timeout,
// unless the member stops first. The callback may send further proposals.
func (op *ownProposals) send(request *state.Request, callback func(error)) {
	w, err := op.start(request)
	if err != nil {
		callback(err)
		return
	}
	op.pending = append(op.pending, ownProposal{w, callback})
}

// runCallbacks runs the callbacks of the proposals that have completed.
func (op *ownProposals) runCallbacks() {
	if len(op.pending) == 0 {
		return
	}
	pending := op.pending
	op.pending = nil
	for _, p := range pending {
		select {
		case result := <-p.waiter.done:
			op.free(p.waiter)
			p.callback(result.err)
		default:
			op.pending = append(op.pending, p)
		}
	}
}
