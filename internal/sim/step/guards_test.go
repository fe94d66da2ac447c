package step

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"

	"go.etcd.io/etcd/api/v3/membershippb"

	"kvd/internal/bootstrap"
	"kvd/internal/maintenance"
	"kvd/internal/member"
	"kvd/internal/replica"
	"kvd/internal/state"
	"kvd/internal/wal"
)

// This file calls the product's checks for diverged data at the points where the daemon calls them,
// and compares their results with what the simulator knows.

// lookTicks is the interval at which a member compares its history with the others': one second.
const lookTicks = 10

// open opens the directory, or returns the reason why a start rejects it.
func (n *node) open() (err error) {
	if !n.hasLog {
		if err := n.checkNew(); err != nil {
			return err
		}
		must(n.createLog(n.id, founders).Close())
	}
	n.log, err = wal.Open("/m/wal", n.walOptions())
	must(err)
	// It crashed while installing a snapshot.
	if start := n.log.Start().Index; start > n.consistentIndex().Index && n.images[start] != nil {
		n.store = n.images[start]
	}
	if err = n.checkPairing(); err == nil {
		n.load()
		err = n.checkStart()
	}
	if err != nil {
		must(n.log.Close())
	}
	return err
}

// checkNew runs the check of an initial member that has no WAL.
func (n *node) checkNew() error {
	if n.w.bug == unaskedFounders {
		return nil
	}
	for _, id := range founders {
		if other := n.reaches(id); other != nil {
			if err := bootstrap.CheckNew(peerURL(id), other.report(), member.ID(n.id), []string{peerURL(n.id)}); err != nil {
				return err
			}
		}
	}
	return nil
}

func (n *node) checkPairing() error {
	reader, err := n.read()
	must(err)
	defer reader.Close()
	p, err := bootstrap.ReadPairing(n.log, reader, bootstrap.Origins{Origin: n.origin, LogOrigin: n.logOrigin})
	if err == nil && n.w.bug != unpairedFiles {
		err = p.Mismatch()
	}
	if err != nil {
		return fmt.Errorf("%w: %w", bootstrap.ErrInconsistent, err)
	}
	n.origin, n.founding = p.SettledOrigin(), p.Founding()
	n.logOrigin = n.origin
	switch { // A file that holds only the initial members fits any history.
	case !p.Database.Known():
		n.dataOf = n.logOf
	case p.LastTerm <= member.BootstrapTerm:
		n.logOf = n.dataOf
	}
	n.w.check(n.logOf == n.dataOf, "member %d starts with a log of one history (%s) and a database of another (%s)", n.id, n.logOf, n.dataOf)
	return nil
}

func (n *node) checkStart() error {
	for _, m := range n.view.Members.Members() {
		if other := n.reaches(uint64(m.ID)); other != nil {
			// A member flushes before it reports a hash. That happens here because the request
			// comes from another goroutine.
			other.flush()
		}
	}
	return maintenance.CheckStart(context.Background(), maintenance.Start{
		ID: member.ID(n.id), Cluster: cluster, View: n.view, History: n.history(), Bootstrapping: n.founding, Others: others{n},
	})
}

// compareHistories runs the check that a running member makes once per second. It may stop the
// member.
func (n *node) compareHistories() {
	// HistoryWatch would wait for the bootstrap entries.
	if n.founding && n.view.Applied < n.origin.Index || n.w.bug == unaskedFounders {
		return
	}
	watch := maintenance.HistoryWatch{
		ID: member.ID(n.id), Cluster: cluster, Member: watched{n: n}, History: n.history, Others: others{n},
		Joined: func() bool { return n.joined }, Bootstrapping: n.founding, Logger: slog.New(slog.DiscardHandler),
	}
	if err := watch.Check(context.Background()); err != nil {
		n.refuse("ended among others", err)
		return
	}
	if n.joined || n.core.Status().Leader == 0 || n.founding && n.view.Term <= member.BootstrapTerm {
		return
	}
	n.w.propose(n, nil, &state.Request{ClusterMemberAttrSet: &membershippb.ClusterMemberAttrSetRequest{
		Member_ID: n.id, MemberAttributes: &membershippb.Attributes{Name: n.name(), ClientUrls: []string{"http://" + n.name()}},
	}})
}

func (n *node) published() bool {
	self, _ := n.view.Members.Member(member.ID(n.id))
	return self.HasRun()
}

// admits reports whether the transport accepts a message.
func (n *node) admits(p *packet) bool {
	own := n.history()
	if own.Contradicts(p.told) && n.w.bug != openTransport {
		n.w.check(p.of != n.dataOf || n.w.rolledBack, "member %d (%s) refuses %d (%s), which is of its history", n.id, own, p.from, p.told)
		n.w.did["message of another history refused"]++
		return false
	}
	n.w.check(p.of == n.dataOf, "two histories meet: member %d (%s; it tells %s) takes a message of %d (%s; it tells %s)", n.id, n.dataOf, own, p.from, p.of, p.told)
	return true
}

// catchRegression must be deferred wherever a message is passed to Raft.
func (n *node) catchRegression() {
	p := recover()
	if err, ok := p.(error); ok && (errors.Is(err, replica.ErrLogRegressed) || errors.Is(err, replica.ErrDiverged)) {
		how := "ended for what it has forgotten"
		if strings.Contains(err.Error(), "has one of term") {
			how = "ended for entries that were overruled"
		}
		n.refuse(how, err)
	} else if p != nil {
		panic(p)
	}
}

// refuse stops a member until an operator repairs it. A member with untouched files must never be
// rejected. The exception is an initial member that a forgotten host lists as having run, because
// it is impossible to tell which cluster is intended.
func (n *node) refuse(how string, why error) {
	n.w.tracef("member %d is %s: %v", n.id, how, why)
	switch {
	case n.host != nil:
		n.w.fleet.exited(n, why)
	case n.moved != nil:
		n.moved.refused = true
		n.w.did[how]++
	default:
		forgotten := n.w.some(func(o *node) bool { return o.up && o.foreign() && o.moved.proper != nil && o.published() })
		n.w.check(forgotten != nil && (n.founding || !n.hasLog), "member %d has its own files, and is refused: %v", n.id, why)
		n.w.did["founder refused for a forgotten host"]++
	}
	if n.up {
		n.crash()
	}
}

func (n *node) history() member.History {
	return member.History{Origin: n.origin, Applied: member.Position{Index: n.view.Applied, Revision: n.view.Keys.Revision()}}
}

func (n *node) report() member.Report {
	return member.Report{Cluster: cluster, Members: n.view.Members.Members(), History: n.history()}
}

// reaches returns another member if it would respond to a request, and otherwise nil.
func (n *node) reaches(id uint64) *node {
	other := n.w.nodes[id]
	if n.host != nil && other != nil && !n.w.fleet.dials(n, other) {
		return nil
	}
	if other == nil || other == n || !works(other) || n.w.blocked[[2]uint64{n.id, id}] || n.w.blocked[[2]uint64{id, n.id}] {
		return nil
	}
	return other
}

// watched implements the methods of maintenance.Member that a HistoryWatch uses.
type watched struct {
	maintenance.Member
	n *node
}

func (m watched) View() *state.View      { return m.n.view }
func (m watched) Status() replica.Status { return replica.Status{Leader: m.n.core.Status().Leader} }

// others implements maintenance.Others. Requests take no time and change nothing, so the order in
// which goroutines make them has no effect.
type others struct{ of *node }

var errSilent = errors.New("no answer")

func (o others) Version(_ context.Context, m member.Member) (string, error) {
	if o.of.reaches(uint64(m.ID)) == nil {
		return "", errSilent
	}
	return member.EtcdVersion, nil
}

func (o others) Report(_ context.Context, m member.Member) (member.Report, error) {
	other := o.of.reaches(uint64(m.ID))
	if other == nil {
		return member.Report{}, errSilent
	}
	return other.report(), nil
}

func (o others) HashKV(ctx context.Context, m member.Member, rev int64) (maintenance.Hash, error) {
	other := o.of.reaches(uint64(m.ID))
	if other == nil {
		return maintenance.Hash{}, errSilent
	}
	return maintenance.OwnHash(ctx, watched{n: other}.View, func(context.Context) error { return nil }, rev)
}

func (o others) Barrier(_ context.Context, m member.Member) error {
	other := o.of.reaches(uint64(m.ID))
	if other == nil || other.core.Status().Leader == 0 || other.view.Applied < o.of.w.applied() {
		return errSilent
	}
	return nil
}
