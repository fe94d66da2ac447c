package daemon

import (
	"cmp"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"kvd/internal/bootstrap"
	"kvd/internal/health"
	"kvd/internal/replica/peer"
	"kvd/internal/state"
	"kvd/internal/state/member"
	"kvd/internal/storage/wal"
)

// maxFormerMembers limits how many former members can add themselves to the record.
const maxFormerMembers = 64

// formerMembers keeps the record of this member's recovery or restore: which members it has removed, and which of
// them have writes that this cluster lacks. It is safe for concurrent use, and reading never waits for the disk.
type formerMembers struct {
	cluster member.ClusterID
	members func() member.View
	paths   bootstrap.Paths
	logger  *slog.Logger

	mu     sync.Mutex // orders the changes
	record atomic.Pointer[bootstrap.Recovery]
}

// load reads the record.
func (f *formerMembers) load() {
	r, err := f.paths.ReadRecovery()
	f.warnIfFailed(err)
	f.record.Store(&r)
}

// change edits a copy of the record, and stores it if the callback returns true.
func (f *formerMembers) change(edit func(*bootstrap.Recovery) bool) (changed bool) {
	f.mu.Lock()
	defer f.mu.Unlock()
	r := *f.record.Load()
	r.Former = slices.Clone(r.Former)
	if !edit(&r) {
		return false
	}
	f.record.Store(&r)
	f.warnIfFailed(f.paths.WriteRecovery(r))
	return true
}

func (f *formerMembers) warnIfFailed(err error) {
	if err != nil {
		f.logger.Warn("failed to access the record of this member's recovery, so a split brain or lost writes may go unreported",
			"path", f.paths.Own, "error", err)
	}
}

// forget drops the former members that cannot return: the given ones, and those whose hosts have rejoined.
func (f *formerMembers) forget(gone []member.Member) {
	f.change(func(r *bootstrap.Recovery) bool {
		before := len(r.Former)
		r.Former = slices.DeleteFunc(r.Former, func(m bootstrap.FormerMember) bool {
			return hasMember(gone, m.ID) || f.isReplaced(m.Member)
		})
		return len(r.Former) < before
	})
}

// isReplaced reports whether a member of this cluster has run at the address of a former member. That
// includes the former member itself, if an interrupted recovery has not removed it.
func (f *formerMembers) isReplaced(former member.Member) bool {
	return slices.ContainsFunc(f.members().Members(), func(m member.Member) bool {
		return m.ID == former.ID || m.HasRun() && member.ShareURL(m.PeerURLs, former.PeerURLs)
	})
}

// compare records a member of the earlier cluster if it has writes that this cluster lacks. sender may be nil.
func (f *formerMembers) compare(sender *peer.Sender) {
	if sender == nil || f.isReplaced(sender.Member) {
		return
	}
	m := sender.Member
	isNews := f.change(func(r *bootstrap.Recovery) bool {
		at := slices.IndexFunc(r.Former, func(former bootstrap.FormerMember) bool { return former.ID == m.ID })
		if at < 0 {
			// A member that this cluster has removed in the ordinary way has data from after the recovery.
			wasOwn := sender.Data.Cluster == f.cluster && f.members().Removed(m.ID)
			if wasOwn || len(r.Former) >= maxFormerMembers {
				return false
			}
			at = len(r.Former)
			r.Former = append(r.Former, bootstrap.FormerMember{})
		}
		former := &r.Former[at]
		if former.Newer != (peer.Extent{}) || !sender.Data.Exceeds(cmp.Or(former.Kept, r.Kept)) {
			return false
		}
		former.Member = member.Member{ID: m.ID, Name: m.Name, PeerURLs: m.PeerURLs}
		former.Newer = sender.Data
		return true
	})
	if isNews {
		f.logger.Error(health.New(health.WritesLeftBehind, "members", describeLeftBehind(m, sender.Data)).WithRemedy())
	}
}

// unknownRevision stands for the data of a former member that cannot be asked. It exceeds any other.
const unknownRevision = math.MaxInt64

// noteUntrusted records that a server with a certificate from another CA runs at a former member's peer URL. After a
// restore with a new CA, that is all that this member can learn, and the former member cannot be told to exit.
func (f *formerMembers) noteUntrusted(url string) {
	urls := []string{url}
	if _, isJoining := (member.Report{Members: f.members().Members()}).At(urls); isJoining {
		return
	}
	if m, found := (member.Report{Members: f.record.Load().Members()}).At(urls); found {
		f.compare(&peer.Sender{Member: m, Data: peer.Extent{Revision: unknownRevision}})
	}
}

// dismissal implements api.Dependencies.Dismissal.
func (f *formerMembers) dismissal(id member.ID) func() {
	hasWrites := func(m bootstrap.FormerMember) bool { return m.ID == id && m.Newer != peer.Extent{} }
	if !slices.ContainsFunc(f.record.Load().Former, hasWrites) {
		return nil
	}
	return func() {
		f.change(func(r *bootstrap.Recovery) bool {
			at := slices.IndexFunc(r.Former, hasWrites)
			if at >= 0 {
				r.Former[at].Kept = r.Former[at].Newer
				r.Former[at].Newer = peer.Extent{}
			}
			return at >= 0
		})
	}
}

// symptoms reports the former members that have writes which this cluster lacks.
func (f *formerMembers) symptoms() health.Problems {
	var texts []string
	for _, m := range f.record.Load().Former {
		if m.Newer != (peer.Extent{}) && !f.isReplaced(m.Member) {
			texts = append(texts, describeLeftBehind(m.Member, m.Newer))
		}
	}
	if texts == nil {
		return nil
	}
	return health.Problems{health.New(health.WritesLeftBehind, "members", strings.Join(texts, ", and "))}
}

func describeLeftBehind(m member.Member, seen peer.Extent) string {
	who := fmt.Sprintf("the former member %s (%s) at %.200q", memberNames([]member.Member{m}), m.ID, strings.Join(m.PeerURLs, ","))
	if seen.Revision == unknownRevision {
		return who + " has run with another CA, so it cannot be told to exit, and may have writes that this cluster lacks"
	}
	return who + " has writes that this cluster lacks"
}

// lastWrite returns the position of the last client's write in a WAL, or zero if it has none or cannot be read.
func lastWrite(log *wal.Log) peer.LogEnd {
	last, _ := log.LastIndex()
	for index := last; index > 0; index-- {
		entries, err := log.Entries(index, index+1, 1)
		if err != nil || len(entries) == 0 {
			break
		}
		if state.IsWrite(entries[0]) {
			return peer.LogEnd{Term: entries[0].GetTerm(), Index: index}
		}
	}
	return peer.LogEnd{}
}
