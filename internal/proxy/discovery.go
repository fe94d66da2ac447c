package proxy

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
)

const (
	// delay before the next peer URL is queried in parallel, in case a host is down
	nextQueryDelay = 500 * time.Millisecond
	initialRefresh = time.Second // discovery interval while no endpoint is known
	stateFileMode  = 0o600
)

// Finder returns the members' client URLs.
type Finder func(ctx context.Context) ([]string, error)

// Fixed returns a Finder that always returns the given URLs.
func Fixed(urls ...string) Finder {
	return func(context.Context) ([]string, error) { return urls, nil }
}

// Peers discovers the client URLs by querying the members' peer ports. It saves the latest peer
// URLs in a file, so that it can still find a cluster after all initial members have been replaced.
type Peers struct {
	Client     *http.Client
	Configured []string // peer URLs that are always candidates
	StateFile  string   // if empty, nothing is saved
	// Source, if not nil, is a slower way to find peer URLs, such as DNS. It is used when none of
	// the known URLs responds. It must return when ctx is done.
	Source func(ctx context.Context) ([]string, error)
	Log    *slog.Logger

	learned []string // peer URLs from the last member list
}

// state is the content of the state file. The format is the same as in etcd's proxy.
type state struct {
	PeerURLs []string `json:"PeerURLs"`
}

// Load reads the state file. A missing file is not an error.
func (p *Peers) Load() error {
	data, err := bounded.ReadFile(p.StateFile)
	if errors.Is(err, os.ErrNotExist) || p.StateFile == "" {
		return nil
	}
	if err != nil {
		return fmt.Errorf("read the proxy state file: %w", err)
	}
	var s state
	if err := json.Unmarshal(data, &s); err != nil {
		return fmt.Errorf("read the proxy state file %s: %w; "+
			"remove the file to start with only the configured peer URLs", p.StateFile, err)
	}
	p.learned = s.PeerURLs
	return nil
}

// Find is a Finder. It is not safe for concurrent use.
func (p *Peers) Find(ctx context.Context) ([]string, error) {
	known := slices.Clone(p.learned)
	for _, u := range p.Configured {
		if !slices.Contains(known, u) {
			known = append(known, u)
		}
	}
	clients, knownErr := p.queryAll(ctx, known)
	if knownErr == nil || p.Source == nil || ctx.Err() != nil {
		return clients, knownErr
	}
	found, err := p.Source(ctx)
	if err != nil {
		return nil, errors.Join(knownErr, err)
	}
	found = slices.DeleteFunc(found, func(u string) bool { return slices.Contains(known, u) })
	clients, err = p.queryAll(ctx, found)
	if err != nil {
		return nil, errors.Join(knownErr, err)
	}
	return clients, nil
}

// queryAll queries the peer URLs in order until one returns the member list.
func (p *Peers) queryAll(ctx context.Context, urls []string) ([]string, error) {
	if len(urls) == 0 {
		return nil, errors.New("discover members: no peer URL is known")
	}
	var queries sync.WaitGroup
	defer queries.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	errs := make([]error, len(urls)) // in a fixed order, so that refresh can recognize a repeated error
	results := make(chan queryResult, len(urls))
	for next, failed := 0, 0; failed < len(urls); {
		var late <-chan time.Time
		if at := next; at < len(urls) {
			queries.Go(func() { results <- p.query(ctx, at, urls[at]) })
			next++
			late = time.After(nextQueryDelay)
		}
		select {
		case result := <-results:
			if result.err == nil {
				p.learn(result.peers)
				return result.clients, nil
			}
			errs[result.index] = result.err
			failed++
		case <-late:
		}
	}
	return nil, fmt.Errorf("discover members: %w", errors.Join(errs...))
}

// learn records the peer URLs from a member list and saves them.
func (p *Peers) learn(peers []string) {
	if slices.Equal(peers, p.learned) {
		return
	}
	p.learned = peers
	if err := p.save(); err != nil {
		p.Log.Warn("failed to save the proxy state file", "error", err)
	}
}

// queryResult is the result of querying one peer URL.
type queryResult struct {
	index          int // the index of the queried URL
	clients, peers []string
	err            error
}

func (p *Peers) query(ctx context.Context, at int, u string) queryResult {
	result := queryResult{index: at}
	members, err := peer.ListMembers(ctx, p.Client, u)
	if err != nil {
		result.err = err
		return result
	}
	result.clients, result.peers = urlsOf(members)
	if len(result.clients) == 0 {
		result.err = fmt.Errorf("%s lists no member with a client URL", u)
	}
	return result
}

// urlsOf returns the members' client URLs and their sorted peer URLs. The client URLs are shuffled,
// so that proxies do not all start with the same member. They exclude learners, which reject client
// requests.
func urlsOf(members []member.Member) (clients, peers []string) {
	for _, m := range members {
		peers = append(peers, m.PeerURLs...)
		if !m.Learner {
			clients = append(clients, m.ClientURLs...)
		}
	}
	rand.Shuffle(len(clients), func(i, j int) { clients[i], clients[j] = clients[j], clients[i] })
	slices.Sort(peers)
	return clients, slices.Compact(peers)
}

// save atomically replaces the state file.
func (p *Peers) save() error {
	if p.StateFile == "" {
		return nil
	}
	data, err := json.Marshal(state{p.learned})
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(p.StateFile), 0o700); err != nil {
		return err
	}
	return atomicfile.Write(p.StateFile, data, atomicfile.Options{Mode: stateFileMode})
}
