package peer

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/base/clock"
	"kvd/internal/health"
	"kvd/internal/replica/peer/address"
	"kvd/internal/state/member"
)

const (
	// The pause between rounds is shortPause during the first address.SearchTime of a search, and
	// longPause otherwise.
	shortPause = 250 * time.Millisecond
	longPause  = 2 * time.Second
	// publishTimeout limits an attempt to change this member's URLs.
	publishTimeout = 5 * time.Second
	// maxKnownURLs limits the URLs that are remembered for each other member.
	maxKnownURLs = 8

	// URLsFile is the name of the file in LocatorOptions.Dir that holds a StoredURLs.
	URLsFile = "peer-urls.json"
)

// StoredURLs is what a member remembers about peer URLs.
type StoredURLs struct {
	Member  member.ID `json:"member"`
	Settled []string  `json:"peer-urls"` // see address.Observations
	// Known holds the URLs at which the other members are or were registered, oldest first. Members that
	// all return to their former addresses find each other there.
	Known map[member.ID][]string `json:"known,omitempty"`
}

// CloneRecord is the content of address.CloneFile. It stores the verdict that a member's data is a copy.
// An operator deletes the file to overrule that.
type CloneRecord struct {
	Member   member.ID `json:"member"`
	Original string    `json:"original"` // see address.CloneStatus
}

// LocatorOptions holds what a Locator needs from the rest of the member.
type LocatorOptions struct {
	// Dir is the directory for the Locator's files, which belong to the member's data.
	Dir string
	// Forced means that an operator has just made this member the only one, which overrules a verdict.
	Forced bool
	// Listed returns the peer URLs that the configuration or DNS give for the cluster now. It is
	// called only while this member has moved or needs a certificate.
	Listed func(context.Context) []string
	// Confirm returns nil once a quorum has confirmed the local membership.
	Confirm func(context.Context) error
	// Publish changes this member's peer URLs in the membership.
	Publish func(ctx context.Context, urls []string) error
	// Obstacle returns the reason why a moved member was denied a certificate for its address, or "".
	// asClone means that a server with this member's ID responds at its old address.
	Obstacle func() (reason string, asClone bool)
	Notices  *health.Board
}

// Locator keeps a member connected when peer addresses change. It works in rounds: it asks the
// addresses at which members may be, lets package address decide, and carries out the decision. It
// sends no request unless a member has moved, or this one may be a clone.
type Locator struct {
	LocatorOptions
	transport *Transport
	known     atomic.Pointer[[]string] // the URLs in stored.Known

	// Only Run's goroutine uses the fields below.
	began       time.Time
	busySince   time.Time // when the current search began; zero if there is none
	quorumSince time.Time // zero without a quorum
	deniedSince time.Time // zero unless a signer takes this member for a clone
	hints       map[member.ID]string
	stored      StoredURLs
}

// NewLocator returns the Locator of a transport. It must be called after the first Follow and before
// the transport runs. If this member has moved, the transport exchanges no messages until the Locator
// has found that the member is not a clone.
func NewLocator(t *Transport, options LocatorOptions) (*Locator, error) {
	l := &Locator{LocatorOptions: options, transport: t}
	// Without this file, the member only needs more evidence before it publishes its URLs.
	if l.read(URLsFile, &l.stored) != nil || l.stored.Member != t.self.id {
		l.stored = StoredURLs{Member: t.self.id}
	}
	if err := l.loadVerdict(); err != nil {
		return nil, fmt.Errorf("check in %s whether this host is a copy: %w", filepath.Join(l.Dir, address.CloneFile), err)
	}
	o := l.observe()
	l.remember(o)
	t.self.isolated.Store(o.Clone.Isolated() || o.Moved() && len(o.Members) > 1)
	return l, nil
}

// Moved reports whether this member has a new address that is not in the membership yet. It is safe
// for concurrent use.
func (l *Locator) Moved() bool { return l.transport.directory.announced.Load().movedTo != nil }

// IsClone reports whether this member is isolated as a possible clone. It is safe for concurrent use.
func (l *Locator) IsClone() bool { return l.transport.directory.clone.Load().Isolated() }

// Candidates returns URLs at which the other members may be. It is safe for concurrent use.
func (l *Locator) Candidates(ctx context.Context) []string {
	return slices.Concat(l.Listed(ctx), *l.known.Load())
}

// Run performs rounds until ctx is canceled.
func (l *Locator) Run(ctx context.Context) error {
	l.began = time.Now()
	for {
		l.round(ctx)
		if clock.Sleep(ctx, shortPause) != nil {
			return nil
		}
		if l.busySince.IsZero() || time.Since(l.busySince) > address.SearchTime {
			select {
			case <-time.After(longPause):
			case <-l.transport.directory.wake:
			case <-ctx.Done():
				return nil
			}
		}
	}
}

// observe returns the observations that need no request, and updates what this member tells others.
func (l *Locator) observe() address.Observations {
	t := l.transport
	o := t.directory.observe()
	o.Configured = validURLs(t.options.URLs)
	o.Settled = l.stored.Settled
	o.Rejected = t.directory.isRejected()
	t.directory.announce(o, l.hints)
	return o
}

func (l *Locator) round(ctx context.Context) {
	quorum := l.confirm(ctx)
	o := l.observe()
	l.remember(o)
	obstacle, asClone := l.Obstacle()
	o.Denied = heldFor(&l.deniedSince, asClone)
	l.search(ctx, &o)
	if ctx.Err() != nil {
		return // Cancellation may have cut off responses, so decide nothing.
	}
	o.Quorum = quorum
	o.Running = time.Since(l.began)
	for _, p := range l.transport.recipients.Load().peers {
		if u := p.dialedAt.Load(); u != nil {
			o.DialedAt = append(o.DialedAt, *u)
		}
	}
	d := address.Decide(o)
	l.route(d)
	l.setCloneStatus(d.Clone)
	l.observe()
	if d.Settle {
		l.settle(o.Configured)
	}
	if d.Publish != nil {
		if err := l.publish(ctx, o, d.Publish); err != nil && ctx.Err() == nil {
			d.State = health.Waiting
			d.Text = fmt.Sprintf("this member cannot publish its new address yet: %v", err)
		}
	}
	if obstacle != "" && !asClone && o.Moved() && !d.Clone.Isolated() {
		d.State = health.Blocked
		d.Text = obstacle
	}
	l.report(d)
}

// heldFor returns for how long a condition has held, or zero if it does not hold. since keeps the time
// at which it began.
func heldFor(since *time.Time, holds bool) time.Duration {
	if !holds {
		*since = time.Time{}
		return 0
	}
	if since.IsZero() {
		*since = time.Now()
	}
	return max(time.Since(*since), 1)
}

// confirm returns for how long this member has had a quorum. It asks only if a decision depends on it.
func (l *Locator) confirm(ctx context.Context) time.Duration {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	o := l.observe()
	needed := o.Moved() || o.Settled != nil && o.Unsettled()
	return heldFor(&l.quorumSince, needed && l.Confirm(ctx) == nil)
}

// search asks every URL at which a member may be, if there is a reason to.
func (l *Locator) search(ctx context.Context, o *address.Observations) {
	directory := l.transport.directory
	urls := slices.AppendSeq(directory.candidateURLs(), maps.Values(l.hints))
	if o.Moved() {
		o.Listed = l.Listed(ctx)
	}
	inDoubt := o.Moved() || o.Rejected || o.Clone.Isolated()
	if inDoubt {
		urls = slices.Concat(urls, o.Listed, *l.known.Load(), o.Configured)
	}
	if heldFor(&l.busySince, len(urls) > 0) == 0 {
		return
	}
	for _, m := range o.Members {
		urls = append(urls, m.PeerURLs...)
	}
	var others []string
	o.Responses, others = directory.queryAll(ctx, validURLs(urls))
	if inDoubt {
		directory.addCandidates(others)
	}
}

// route applies the decision to the transport.
func (l *Locator) route(d address.Decision) {
	t := l.transport
	l.hints = d.Hints
	released := t.self.isolated.Swap(d.Clone.Isolated()) && !d.Clone.Isolated()
	for id, p := range t.recipients.Load().peers {
		changed := p.urls.setHint(d.Hints[id])
		if changed && d.Hints[id] != "" {
			p.logger.Info("found remote peer at a new address", "remote-peer-url", d.Hints[id])
		}
		if changed || released {
			p.retryStreams()
		}
	}
}

// settle records the settled URLs. If that fails, the next start examines the URLs again.
func (l *Locator) settle(urls []string) {
	l.stored.Settled = append([]string{}, urls...)
	l.write(URLsFile, l.stored)
}

// remember adds the registered URLs of the other members to the known ones, and forgets members that
// have left.
func (l *Locator) remember(o address.Observations) {
	known := map[member.ID][]string{}
	for _, m := range o.Members {
		if m.ID != o.Self {
			isCurrent := func(u string) bool { return slices.Contains(m.PeerURLs, u) }
			urls := append(slices.DeleteFunc(slices.Clone(l.stored.Known[m.ID]), isCurrent), m.PeerURLs...)
			known[m.ID] = urls[max(len(urls)-maxKnownURLs, 0):]
		}
	}
	l.known.Store(new(slices.Concat(slices.Collect(maps.Values(known))...)))
	if !maps.EqualFunc(known, l.stored.Known, slices.Equal) {
		l.stored.Known = known
		l.write(URLsFile, l.stored)
	}
}

// loadVerdict reads address.CloneFile, or deletes it after a recovery.
func (l *Locator) loadVerdict() error {
	var record CloneRecord
	err := l.read(address.CloneFile, &record)
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case l.Forced:
		return errors.Join(os.Remove(filepath.Join(l.Dir, address.CloneFile)), atomicfile.SyncDir(l.Dir))
	case record.Member == l.stored.Member:
		l.transport.directory.clone.Store(&address.CloneStatus{Original: record.Original})
	}
	return err
}

// setCloneStatus adopts a status, and stores a new verdict. A verdict that cannot be stored remains a
// suspicion, so that a later round tries again.
func (l *Locator) setCloneStatus(status address.CloneStatus) {
	current := &l.transport.directory.clone
	isNewVerdict := status.Original != current.Load().Original
	if isNewVerdict && !l.write(address.CloneFile, CloneRecord{l.stored.Member, status.Original}) {
		status = address.CloneStatus{Suspicion: "another process with this member's ID was found at " + status.Original}
	}
	current.Store(&status)
}

func (l *Locator) read(name string, value any) error {
	text, err := bounded.ReadFile(filepath.Join(l.Dir, name))
	if err != nil {
		return err
	}
	return json.Unmarshal(text, value)
}

// write replaces one of the Locator's files, and reports whether that succeeded.
func (l *Locator) write(name string, value any) bool {
	text, err := json.Marshal(value)
	if err == nil {
		err = atomicfile.Write(filepath.Join(l.Dir, name), text, atomicfile.Options{Mode: 0o600})
	}
	if err != nil {
		l.transport.limitedLog.warn("failed to record the state of an address change", name, "error", err)
	}
	return err == nil
}

func (l *Locator) publish(ctx context.Context, o address.Observations, urls []string) error {
	ctx, cancel := context.WithTimeout(ctx, publishTimeout)
	defer cancel()
	now, _ := l.transport.self.view.Load().Member(o.Self)
	unchanged := func(m member.Member) bool { return m.ID == now.ID && slices.Equal(m.PeerURLs, now.PeerURLs) }
	if !slices.ContainsFunc(o.Members, unchanged) {
		return nil // An operator has updated the member during this round.
	}
	if o.Settled == nil || len(o.Settled) > 0 {
		// Clear the settled URLs first. If the member crashes after publishing and restarts at its
		// previous address, that must count as a move too.
		l.settle(nil)
	}
	if err := l.Publish(ctx, urls); err != nil {
		return err
	}
	l.Notices.Post(health.AddressChange, health.Acted,
		fmt.Sprintf("changed this member's peer URLs from %s to %s", strings.Join(now.PeerURLs, ","), strings.Join(urls, ",")))
	return nil
}

// report posts the most specific reason for not acting.
func (l *Locator) report(d address.Decision) {
	if cloneReport := l.transport.directory.currentCloneReport(); cloneReport != "" && d.State != health.Blocked {
		d.State = health.Blocked
		d.Text = cloneReport
	}
	if d.State == "" {
		l.Notices.Clear(health.AddressChange)
	} else {
		l.Notices.Post(health.AddressChange, d.State, d.Text)
	}
}
