package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"kvd/internal/cluster/survey"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
)

// Timeouts for requests to other members.
const (
	probeTimeout   = time.Second      // checking whether this member already exists
	versionTimeout = 3 * time.Second  // checking whether a member runs etcd 3.4 or older
	membersTimeout = 10 * time.Second // fetching the member list when joining
	requestTimeout = 7 * time.Second  // default for fetching the version
)

// Peers queries other members by peer URL. *peer.Client implements it. Its methods must return when
// ctx is canceled and be safe for concurrent use.
type Peers interface {
	survey.Prober
	// Versions returns the versions verbatim; the cluster version may be "not_decided".
	Versions(ctx context.Context, url string) (peer.Versions, error)
}

// noPeers is a Peers whose requests all fail.
type noPeers struct{}

var errNoPeers = errors.New("no peer client is configured")

func (noPeers) Report(context.Context, string) (member.Report, error) {
	return member.Report{}, errNoPeers
}

func (noPeers) Versions(context.Context, string) (peer.Versions, error) {
	return peer.Versions{}, errNoPeers
}

func (noPeers) DowngradeEnabled(context.Context, string) (bool, error) { return false, errNoPeers }

func (noPeers) MemberStatus(context.Context, string) (peer.MemberStatus, error) {
	return peer.MemberStatus{}, errNoPeers
}

func (noPeers) AwaitsRejoin(context.Context, string) bool { return false }

// peerQuery queries the other members of the cluster that this member bootstraps or joins.
type peerQuery struct {
	peers      Peers
	name       string   // this member's name
	advertised []string // this member's peer URLs
	token      string
	timeout    time.Duration // for version requests
	log        *slog.Logger
	progress   func(string)
}

func (o *Options) peerQuery() peerQuery {
	return peerQuery{o.Peers, o.Name, o.Advertised, o.Token, o.RequestTimeout, o.Logger, o.Progress}
}

func (q peerQuery) others(seeds []Seed) []Seed {
	return slices.DeleteFunc(slices.Clone(seeds), func(seed Seed) bool { return seed.Name == q.name })
}

// otherURLs returns the sorted peer URLs of the other members.
func (q peerQuery) otherURLs(seeds []Seed) []string {
	all := PeerURLsOf(q.others(seeds))
	slices.Sort(all)
	return all
}

// checkNeverRan asks the other members whether this member has run before, belongs to another
// cluster, or should have been restored from a snapshot. If it bootstrapped anyway, it could vote
// twice in a term, stay isolated, or serve an empty database. Unreachable members are ignored,
// because that is normal in a new cluster.
func (q peerQuery) checkNeverRan(ctx context.Context, seeds []Seed, ident *identity) error {
	if len(q.otherURLs(seeds)) == 0 {
		return nil
	}
	q.progress("asking the other members whether this one is new")
	return q.queryAll(ctx, seeds, func(url string, r member.Report) error {
		if err := checkNew(url, r, ident.self, q.advertised); err != nil {
			return err
		}
		if err := q.checkNotLeftBehind(url, r, ident); err != nil {
			return err
		}
		if r.Cluster == ident.cluster {
			if err := q.checkPeerVersion(ctx, url); err != nil {
				return err
			}
		}
		return q.checkOtherCluster(url, r, ident.cluster, ident.self)
	})
}

// hasBegun reports whether another initial member runs in this member's cluster, and that cluster has had a leader.
func (q peerQuery) hasBegun(ctx context.Context, ident *identity) bool {
	begun := errors.New("the cluster has begun")
	return errors.Is(q.queryAll(ctx, ident.seeds, func(_ string, r member.Report) error {
		hadLeader := r.History.Applied.Index > uint64(len(ident.changes)) || slices.ContainsFunc(r.Members, member.Member.HasRun)
		if r.Cluster == ident.cluster && hadLeader {
			return begun
		}
		return nil
	}), begun)
}

// checkNotLeftBehind returns an error if the cluster that this member would bootstrap has continued
// without it. Two members that were left behind could form a quorum, and would serve an empty
// database beside the real one.
func (q peerQuery) checkNotLeftBehind(url string, r member.Report, ident *identity) error {
	_, listed := r.Member(ident.self)
	_, hasOwnURL := r.At(q.advertised)
	var found string
	switch {
	case listed || !slices.ContainsFunc(r.Members, member.Member.HasRun):
		return nil
	case r.Cluster == ident.cluster:
		found = "has removed this member"
	case !hasOwnURL && r.History.Restored() && r.HasToken(q.token):
		found = "was restored without this member"
	default:
		return nil
	}
	return fmt.Errorf("%w: this member has no data and would bootstrap a second cluster, because cluster %s is running at %s and %s; "+
		"to join it, run \"kvd member rejoin\"; "+
		"to replace it with an empty cluster, first stop kvd there and move its data aside",
		ErrCluster, r.Cluster, url, found)
}

const lostDataRemedy = "put its data directory back, or run 'kvd member rejoin' to add it again as a new member"

// checkNew returns an error if the report from the member at url shows that an initial member must
// not start with an empty directory.
func checkNew(url string, r member.Report, self member.ID, advertised []string) error {
	if r.AwaitsRestoreAt(advertised) {
		return fmt.Errorf("%w: %s was %s, with this member among its initial members, but there is no data here; "+
			"members do not fetch the restored snapshot from each other, so restore the same one here, too",
			ErrCluster, url, r.History)
	}
	if m, _ := r.Member(self); m.HasRun() {
		return fmt.Errorf("%w: member %s has already been bootstrapped: %s knows it; %s", ErrCluster, self, url, lostDataRemedy)
	}
	return nil
}

// members queries the URLs in turn and returns the first report that it receives.
func (q peerQuery) members(ctx context.Context, urls []string, limit time.Duration) (member.Report, error) {
	r, err := askInTurn(ctx, q, "members", urls, limit, func(ctx context.Context, url string) (member.Report, error) {
		q.progress("asking " + url + " for the members")
		return q.peers.Report(ctx, url)
	})
	if err == nil && len(r.Members) == 0 {
		return r, errors.New("failed to get raft cluster member(s) from the given URLs")
	}
	return r, err
}

var errNoResponse = errors.New("could not retrieve cluster information from the given URLs")

// askInTurn returns the first response from any of the URLs, each of which gets the given time.
func askInTurn[T any](ctx context.Context, s peerQuery, what string, urls []string, limit time.Duration,
	ask func(ctx context.Context, url string) (T, error),
) (none T, _ error) {
	for _, u := range urls {
		limited, cancel := context.WithTimeout(ctx, limit)
		response, err := ask(limited, u)
		cancel()
		switch {
		case ctx.Err() != nil:
			return none, ctx.Err()
		case err == nil:
			return response, nil
		}
		s.log.Warn("failed to get the "+what+" from another member", "address", u, "error", err)
	}
	return none, errNoResponse
}
