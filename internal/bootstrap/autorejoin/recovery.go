package autorejoin

import (
	"context"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/bootstrap"
	"kvd/internal/health"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
)

const (
	// command identifies the rejoin files that this package writes.
	command = "auto-rejoin"
	// The pause between two observations doubles from minPause to maxPause.
	minPause, maxPause = 100 * time.Millisecond, 2 * time.Second
	maxRequestBytes    = 64 << 10
	// listenTime is how long the only initial member waits for requests before it bootstraps.
	listenTime = 5 * time.Second
	// headerURLs is the header in which etcd and kvd send their peer URLs with every Raft request.
	headerURLs = "X-PeerURLs"
)

// Recovery is the start of a member that has no usable data. It runs before the member is opened,
// and leaves the data directory in a state from which an ordinary start is safe.
type Recovery struct {
	*Host
	client   client
	self     Self
	progress progress
	damage   string // why the data cannot be used, if that is known
	hadWAL   bool
	instance string // see Self.Instance

	mu       sync.Mutex       // guards the fields below; only Run changes seeds, so it may read them unlocked
	seeds    []bootstrap.Seed // the other members
	state    State            // what this member tells the others
	wasEmpty map[string]bool  // see Peer.WasEmpty; keyed by name
	caller   []string         // the peer URLs of the last member that sent a Raft request
}

// Prepare inspects the data directory. It returns nil if the member can start in the ordinary way.
func (h *Host) Prepare(ctx context.Context) (*Recovery, error) {
	p, err := h.readProgress()
	if err != nil {
		return nil, err
	}
	r := &Recovery{
		Host: h, progress: p, damage: p.Damage, hadWAL: wal.Exists(h.Member.Paths().Log),
		wasEmpty: map[string]bool{}, instance: rand.Text(),
	}
	if r.damage == "" && (r.hadWAL || r.preparedByCommand()) {
		if p.Rejected {
			p.Rejected = false
			err = h.writeProgress(p)
		}
		return nil, err
	}
	if err := r.inspect(ctx); err != nil {
		return nil, err
	}
	// If this process is stopped, the next one judges the data again. It may have been repaired.
	r.progress.Damage = ""
	r.progress.Rejected = r.damage != ""
	if err := h.writeProgress(r.progress); err != nil {
		return nil, err
	}
	switch {
	case h.BuiltinCA && r.client.credential == nil:
		return nil, r.reportBlocked("there is no credential in " + h.Dir + "; " +
			"run 'echo TOKEN | kvd cluster join -' with a token from 'kvctl cluster invite'")
	case len(r.seeds) > 0:
		return r, nil
	case r.damage != "":
		return nil, r.reportBlocked("no other member is known that could supply the data")
	case r.state == Lost, r.state == Empty && r.self.Initial && !h.BuiltinCA && len(h.Member.Discovery.Endpoints) == 0:
		return r, nil
	}
	return nil, nil // "kvd cluster create" has prepared this start, or discovery finds the others.
}

func (r *Recovery) reportBlocked(why string) error {
	r.Notices.Post(health.AutoRejoin, health.Blocked, why)
	return fmt.Errorf("%s, and auto-rejoin cannot replace the member: %s", r.problem(), why)
}

// problem describes what is wrong with the data.
func (r *Recovery) problem() string {
	switch {
	case r.damage != "":
		return "this member's data cannot be used (" + r.damage + ")"
	case r.self.Damaged:
		return "this member's WAL is missing"
	}
	return "this member has no data"
}

// preparedByCommand reports whether an operator has already added this host as a new member.
func (h *Host) preparedByCommand() bool {
	file, err := bootstrap.ReadRejoin(h.Member.DataDir)
	return err == nil && file != nil && file.Command != command
}

// inspect collects what the host still knows about itself and its cluster.
func (r *Recovery) inspect(ctx context.Context) error {
	old, err := bootstrap.Inspect(r.Member)
	if err != nil {
		return err
	}
	old.Release()
	known, err := r.readRecord()
	if err != nil {
		return err
	}
	_, corrupt := errors.AsType[*store.CorruptError](errors.Join(old.Errors...))
	r.self = Self{
		Name: r.Member.Name, PeerURLs: slices.Concat(r.Member.Advertised, known.PeerURLs), Initial: !r.Member.Existing,
		Damaged: r.damage != "" || len(old.Members) > 0 || corrupt, Cluster: known.Cluster, BuiltinCA: r.BuiltinCA, Instance: r.instance,
		TieBreaker: r.TieBreaker,
	}
	if old.ID != 0 {
		r.self.Member = old.ID
		r.self.Cluster = old.Cluster
	}
	if i := r.progress.Intent; i != nil && old.ID != 0 && old.ID != i.Old {
		r.progress = progress{} // That replacement has finished.
	}
	r.self.Intent = r.progress.Intent
	r.state = r.self.state()
	r.client.logger = r.Logger
	if r.BuiltinCA {
		r.client.credential, _ = r.credential(known.Credential) // The certificates may be lost with the data.
	}
	seeds, err := r.Member.Seeds(ctx)
	if err != nil {
		return fmt.Errorf("look up the initial cluster: %w", err)
	}
	for _, s := range seeds {
		if s.Name == r.self.Name {
			r.self.PeerURLs = append(r.self.PeerURLs, s.PeerURLs...)
		}
	}
	r.addSeeds(slices.Concat(seeds, known.Peers))
	r.addSeeds(r.newRecord(0, old.ID, old.Members).Peers)
	return nil
}

// addSeeds adds members to those that are asked.
func (r *Recovery) addSeeds(seeds []bootstrap.Seed) {
	for _, s := range seeds {
		known := slices.ContainsFunc(r.seeds, func(other bootstrap.Seed) bool { return member.ShareURL(other.PeerURLs, s.PeerURLs) })
		if !known && !member.ShareURL(r.self.PeerURLs, s.PeerURLs) {
			r.seeds = append(r.seeds, s)
		}
	}
}

// ServeHTTP serves the peer port while Run runs. It tells other members without data that this one
// has none either. To every other request, the member must appear to be down.
func (r *Recovery) ServeHTTP(w http.ResponseWriter, in *http.Request) {
	if urls := in.Header.Get(headerURLs); urls != "" {
		r.mu.Lock()
		r.caller = strings.Split(urls, ",")
		r.mu.Unlock()
	}
	var q request
	if in.URL.Path != peer.RejoinPath || json.NewDecoder(http.MaxBytesReader(w, in.Body, maxRequestBytes)).Decode(&q) != nil {
		panic(http.ErrAbortHandler)
	}
	r.mu.Lock()
	for _, s := range r.seeds {
		if q.Self.isNew() && member.ShareURL(s.PeerURLs, q.Self.PeerURLs) {
			r.wasEmpty[s.Name] = true
		}
	}
	reply := response{Peer: Peer{State: r.state}, Instance: r.instance}
	r.mu.Unlock()
	w.Header().Set("Connection", "close") // The next request may be for the member's own server.
	json.NewEncoder(w).Encode(reply)      //nolint:errcheck // the requesting member has disconnected
}

// Run returns when the member can start, and reports whether it starts as a replacement. It keeps
// trying until ctx is canceled, a local file operation fails or a mount is missing. peers may be nil
// with the built-in CA. status receives the reason for waiting.
func (r *Recovery) Run(ctx context.Context, peers *peer.Client, status func(string)) (replaced bool, err error) {
	r.client.peers = peers
	if r.self.Damaged {
		r.Logger.Error("auto-rejoin: " + r.problem())
	}
	var delay blockedDelay
	for pause, began := minPause, time.Now(); ; {
		if r.repaired() {
			r.Notices.Clear(health.AutoRejoin)
			return false, nil
		}
		if r.knowsNoPeers() && r.self.isNew() && time.Since(began) < listenTime {
			if err := clock.Sleep(ctx, minPause); err != nil {
				return false, err
			}
			continue
		}
		d, err := r.step(ctx)
		if ctx.Err() != nil || err != nil {
			return false, errors.Join(ctx.Err(), err)
		}
		d = delay.apply(d, time.Now())
		switch d.Action {
		case actionBootstrap, actionStart:
			r.Notices.Clear(health.AutoRejoin)
			return false, r.beforeStart(ctx)
		case actionJoin:
			return true, nil
		case actionRecord, actionRemove, actionAdd:
			r.Logger.Info("auto-rejoin: completed a step", "step", d.Action,
				"old-member-id", d.Intent.Old.String(), "new-member-id", d.Intent.New.String())
			pause = minPause
		case actionWait, actionBlocked:
			text := "this member has no usable data; " + d.Reason
			r.Notices.Post(health.AutoRejoin, d.state(), text)
			status(health.Notice{Mechanism: health.AutoRejoin, Text: text}.String())
			pause = min(2*pause, maxPause)
		}
		if err := clock.Sleep(ctx, pause); err != nil {
			return false, err
		}
	}
}

// beforeStart removes the rejoin file of an earlier replacement. On a former member's host, "kvd
// member rejoin" may have just added the member, so beforeStart first gives that command time to
// write its own rejoin file, which it keeps.
func (r *Recovery) beforeStart(ctx context.Context) error {
	if !r.self.isNew() {
		if err := clock.Sleep(ctx, maxPause); err != nil {
			return err
		}
	}
	if r.preparedByCommand() {
		return nil
	}
	return bootstrap.ForgetRejoin(r.Member.DataDir)
}

// knowsNoPeers reports whether this host knows of no other member. If the host's cluster has grown, the
// other members still dial its peer URL. knowsNoPeers therefore first adds the last such caller to an
// empty list of seeds.
func (r *Recovery) knowsNoPeers() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.seeds) == 0 && r.caller != nil {
		r.addSeeds([]bootstrap.Seed{{Name: r.caller[0], PeerURLs: r.caller}})
	}
	return len(r.seeds) == 0
}

// repaired reports whether the member can start after all, because a volume has been mounted or an
// operator has replaced or restored the member.
func (r *Recovery) repaired() bool {
	log := r.Member.Paths().Log
	if !wal.Exists(log) {
		return r.preparedByCommand()
	}
	id, err := wal.IdentityOf(log)
	isAnotherMember := member.ID(id.Member) != r.self.Member || member.ClusterID(id.Cluster) != r.self.Cluster
	return !r.hadWAL || err == nil && isAnotherMember
}

// step observes the peers, and performs the next step of a replacement if there is one.
func (r *Recovery) step(ctx context.Context) (decision, error) {
	if r.BuiltinCA {
		r.self.Advertised = r.Advertised()
	}
	q := request{Self: r.self, Ticket: r.progress.Ticket}
	peers := r.observe(ctx, q)
	d := decide(observation{Self: r.self, Peers: peers, Now: time.Now(), Interval: r.Interval})
	if d.Intent == nil {
		return d, nil
	}
	if old, _ := r.self.at(peers[d.Via]); old.HasRun() && r.MissingMount != nil {
		return d, fmt.Errorf("auto-rejoin does not replace the member: %w", r.MissingMount)
	}
	a := response{Peer: peers[d.Via], Decision: d}
	if a.Peer.canAct() { // Otherwise the action is actionJoin, for which the member list is enough.
		if err := r.prepareRequest(&q); err != nil {
			return d, err
		}
		limited, cancel := context.WithTimeout(ctx, stepTimeout)
		defer cancel()
		var err error
		a, err = r.client.send(limited, r.seeds[d.Via].PeerURLs, q)
		if err != nil || a.Decision.Intent == nil && a.Decision.Reason == "" {
			r.Logger.Debug("auto-rejoin: a step failed", "step", d.Action, "error", err)
			return waitf("%s did not complete the step %q; retrying", peers[d.Via].Name, d.Action), nil
		}
	}
	switch d = a.Decision; d.Action {
	case actionRecord:
		r.progress = progress{Intent: d.Intent, Ticket: a.Ticket, Rejected: r.progress.Rejected}
		r.self.Intent = d.Intent
		r.mu.Lock()
		r.state = Damaged
		r.mu.Unlock()
		return d, r.writeProgress(r.progress)
	case actionJoin:
		return d, r.join(a)
	default:
		return d, nil
	}
}

// prepareRequest turns q into a request to act, after checking that this host can perform its own
// part of the replacement.
func (r *Recovery) prepareRequest(q *request) error {
	q.Act = true
	if r.self.Intent == nil {
		old, err := bootstrap.Inspect(r.Member)
		if err != nil {
			return err
		}
		defer old.Release()
		if err := errors.Join(old.MaySetAside(), r.Member.Paths().Writable()); err != nil {
			return fmt.Errorf("auto-rejoin cannot replace the member: %w", err)
		}
	}
	if !r.BuiltinCA {
		return nil
	}
	key, err := r.key()
	if err != nil {
		return err
	}
	q.Key, err = x509.MarshalPKIXPublicKey(key.Public())
	return err
}

// observe asks the peers, and adds what this process has learned about them before.
func (r *Recovery) observe(ctx context.Context, q request) []Peer {
	peers := r.client.observe(ctx, r.seeds, q, func(p Peer) bool {
		m, listed := r.self.at(p)
		knowsMember := listed && m.HasRun()
		knowsIntent := r.self.Intent != nil && p.Cluster == r.self.Intent.Cluster
		return p.canAct() && !p.Elsewhere && (knowsMember || knowsIntent)
	})
	r.mu.Lock()
	defer r.mu.Unlock()
	for i, p := range peers {
		m, listed := r.self.at(p)
		if m.HasRun() {
			clear(r.wasEmpty) // The peers that were empty may get their data back from p.
		}
		if p.Confirmed && listed {
			r.addSeeds(r.newRecord(0, m.ID, p.Members).Peers)
		}
		if p.State == Empty {
			r.wasEmpty[p.Name] = true
		}
		peers[i].WasEmpty = r.wasEmpty[p.Name]
	}
	return peers
}
