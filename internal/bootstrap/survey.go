package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"kvd/internal/member"
	"kvd/internal/peer"
)

// How long a member that is asked may take.
const (
	probeTimeout   = time.Second      // whether this one is a member already
	membersTimeout = 10 * time.Second // for the members of a cluster that is joined
	requestTimeout = 7 * time.Second  // for its version, unless the options say otherwise
)

// Peers asks other members, each at one of its peer URLs; *peer.Client is one. Its methods end with
// ctx and may be called from several goroutines.
type Peers interface {
	Report(ctx context.Context, url string) (member.Report, error)
	// Versions are in that member's words: a cluster's may be "not_decided".
	Versions(ctx context.Context, url string) (peer.Versions, error)
	DowngradeEnabled(ctx context.Context, url string) (bool, error)
}

// noPeers are the peers of a member that can reach none.
type noPeers struct{}

var errNoPeers = errors.New("this member has no way to its peers")

func (noPeers) Report(context.Context, string) (member.Report, error) {
	return member.Report{}, errNoPeers
}

func (noPeers) Versions(context.Context, string) (peer.Versions, error) {
	return peer.Versions{}, errNoPeers
}

func (noPeers) DowngradeEnabled(context.Context, string) (bool, error) { return false, errNoPeers }

// survey asks the other members of a cluster that this member begins or joins.
type survey struct {
	peers      Peers
	name       string   // this member's
	advertised []string // its peer URLs
	token      string
	timeout    time.Duration // for a version
	log        *slog.Logger
	progress   func(string)
}

func (o *Options) survey() survey {
	return survey{o.Peers, o.Name, o.Advertised, o.Token, o.RequestTimeout, o.Logger, o.Progress}
}

func (s survey) others(seeds []Seed) []Seed {
	return slices.DeleteFunc(slices.Clone(seeds), func(seed Seed) bool { return seed.Name == s.name })
}

// otherURLs returns where the others are, sorted.
func (s survey) otherURLs(seeds []Seed) []string {
	all := peerURLsOf(s.others(seeds))
	slices.Sort(all)
	return all
}

// checkNeverRan asks the others whether they know this member as one that has run, in another
// cluster, or as one that was to be restored. It would otherwise vote a second time on what it has
// forgotten, stay alone, or serve an empty store. Most clusters begin without an answer.
func (s survey) checkNeverRan(ctx context.Context, seeds []Seed, as *identity) error {
	if len(s.otherURLs(seeds)) == 0 {
		return nil
	}
	s.progress("asking the other members whether this one is new")
	return s.queryAll(ctx, seeds, func(url string, r member.Report) error {
		if err := CheckNew(url, r, as.self, s.advertised); err != nil {
			return err
		}
		return s.checkOtherCluster(url, r, as.cluster, as.self)
	})
}

// CheckNew returns why a founder must not begin with an empty directory, by the report of the member at url.
func CheckNew(url string, r member.Report, self member.ID, advertised []string) error {
	if r.AwaitsRestoreAt(advertised) {
		return fmt.Errorf("%w: %s was %s, with this member among its founders, and there is no data here; members do not fetch a snapshot from each other: restore the same one here, too",
			ErrCluster, url, r.History)
	}
	if m, _ := r.Member(self); m.HasRun() {
		return fmt.Errorf("%w: member %s has already been bootstrapped: %s knows it; put its data directory back, or remove it from the cluster and add it again (member remove, member add, initial-cluster-state=existing)",
			ErrCluster, self, url)
	}
	return nil
}

var errNoMembers = errors.New("could not retrieve cluster information from the given URLs")

// members asks one member after the other for its report. The
// first answer that can be used counts.
func (s survey) members(ctx context.Context, urls []string, limit time.Duration) (member.Report, error) {
	for _, u := range urls {
		s.progress("asking " + u + " for the members")
		limited, cancel := context.WithTimeout(ctx, limit)
		r, err := s.peers.Report(limited, u)
		cancel()
		if ctx.Err() != nil {
			return member.Report{}, ctx.Err()
		}
		if err != nil {
			s.log.Warn("failed to get cluster response", "address", u+"/members", "error", err)
			continue
		}
		if len(r.Members) == 0 {
			return member.Report{}, errors.New("failed to get raft cluster member(s) from the given URLs")
		}
		return r, nil
	}
	return member.Report{}, errNoMembers
}
