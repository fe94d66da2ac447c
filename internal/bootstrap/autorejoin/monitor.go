package autorejoin

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/health"
)

const (
	monitorInterval = time.Second
	// waitingTimeout is how long another member counts as waiting to rejoin after its last request.
	waitingTimeout = 2 * (observeTimeout + maxPause)
	// blockedAfter is how long a member must be blocked before it is reported as such.
	blockedAfter = 20 * time.Second
)

// blockedDelay delays the report that a member without data is blocked, because a lost request or a
// restarting member can briefly cause an actionBlocked decision.
type blockedDelay struct {
	first, last time.Time // the current series of actionBlocked decisions; zero if there is none
}

// apply returns the decision to report. It turns actionBlocked into actionWait until the member has been
// blocked for blockedAfter.
func (b *blockedDelay) apply(d decision, now time.Time) decision {
	if d.Action != actionBlocked {
		*b = blockedDelay{}
		return d
	}
	if now.Sub(b.last) > waitingTimeout {
		b.first = now
	}
	b.last = now
	if now.Sub(b.first) < blockedAfter {
		d.Action = actionWait
	}
	return d
}

// ErrAlarm means that the member has stopped in order to be replaced.
var ErrAlarm = errors.New("this member has a CORRUPT alarm, and the other members have quorum without it")

// monitor is the state of Helper.Run.
type monitor struct {
	*Helper
	current         record // what should be stored
	stored          record
	since           time.Time // see record.Since
	progressRemoved bool      // the progress file has been removed
}

// Run updates this member's record, which is stored outside the data directory. It also reports why
// a member is not being replaced. It returns ErrAlarm if this member should be replaced, and nil
// once ctx is canceled.
func (h *Helper) Run(ctx context.Context) error {
	m := &monitor{Helper: h, since: time.Now().UTC().Truncate(time.Second)}
	m.stored, _ = h.readRecord() // An unreadable record is overwritten.
	if m.stored.Member == h.ID && !m.stored.Since.IsZero() {
		m.since = m.stored.Since
	}
	for {
		state := peerOf(h.Cluster.View())
		d := m.store(state)
		if slices.Contains(state.Corrupt, h.ID) || slices.Contains(state.Corrupt, 0) {
			d = m.decideOnAlarm(ctx, state)
		}
		if d.Action == actionRecord {
			return ErrAlarm
		}
		m.report(d, state)
		if clock.Sleep(ctx, monitorInterval) != nil {
			return nil
		}
	}
}

// store updates the files. It returns a decision with a reason if the member could not recover from
// the loss of its data.
func (m *monitor) store(state Peer) (d decision) {
	if _, listed := state.report().Member(m.ID); !listed {
		return d
	}
	if !m.progressRemoved && m.Ready() {
		m.progressRemoved = m.writeProgress(progress{}) == nil
	}
	next := m.newRecord(state.Cluster, m.ID, state.Members)
	next.Since = m.since
	var err error
	if m.BuiltinCA {
		next.Credential, err = m.credential(m.current.Credential)
		if err != nil { // The data directory may just have been wiped, so keep the stored record.
			m.Logger.Debug("auto-rejoin: failed to read this member's certificates", "error", err)
			return d
		}
	}
	changed := !reflect.DeepEqual(next, m.current)
	m.current = next
	if !reflect.DeepEqual(next, m.stored) {
		err = writeJSON(m.Dir, recordFile, next)
	}
	switch {
	case err == nil:
		m.stored = next
	case m.BuiltinCA:
		return blockedf("this member could not rejoin after losing its data, "+
			"because its credential cannot be stored in %s; make that directory writable, or set auto-rejoin-dir", m.Dir)
	case changed:
		m.Logger.Warn("auto-rejoin: failed to store the member list; "+
			"after losing its data, this member will ask only the members in initial-cluster",
			"auto-rejoin-dir", m.Dir, "error", err)
	}
	return d
}

// decideOnAlarm decides how to handle this member's CORRUPT alarm. The action is actionRecord if the member
// can be replaced now. Otherwise the member keeps running, because the cluster may need its vote to
// clear the alarm.
func (m *monitor) decideOnAlarm(ctx context.Context, state Peer) decision {
	self := Self{
		Name: m.Member.Name, PeerURLs: m.current.PeerURLs, Member: m.ID, Cluster: state.Cluster,
		Damaged: true, Running: true, BuiltinCA: m.BuiltinCA,
	}
	peers := client{m.Peers, m.current.Credential, m.Logger}.observe(ctx, m.current.Peers, request{Self: self}, Peer.canAct)
	d := decide(observation{Self: self, Peers: peers, Now: time.Now(), Interval: m.Interval})
	if d.Action == actionRecord && !slices.Contains(peers[d.Via].Corrupt, m.ID) {
		return decision{} // The alarm has just been cleared.
	}
	d.Reason = fmt.Sprintf("this member is not replaced for the CORRUPT alarm: %s", d.Reason)
	return d
}

// report posts the reason why this member cannot be replaced. If there is none, it posts the reason
// why another member is waiting.
func (m *monitor) report(d decision, state Peer) {
	m.mu.Lock()
	if id := state.connectedAs(m.asker); id != 0 && id != m.namesake { // It has rejoined.
		m.waiting = decision{}
		m.blockedDelay = blockedDelay{}
	}
	if d.Reason == "" && time.Since(m.asked) < waitingTimeout {
		d = m.waiting
	}
	m.mu.Unlock()
	if d.Reason == "" {
		m.Notices.Clear(health.AutoRejoin)
		return
	}
	m.Notices.Post(health.AutoRejoin, d.state(), d.Reason)
}
