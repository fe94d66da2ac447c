package doctor

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/clock"
	"kvd/internal/state/kvhash"
)

// memberHash is the hash of a member's data up to a revision.
type memberHash struct {
	*pb.HashKVResponse
	requested int64 // the revision in the request
	err       error
	blocked   *pb.StatusResponse // set if the member reported during hashing that it cannot write

	isPeerPortClosed bool // the request had to go to the peer port, and err says why it could not
}

// hashMembers requests every member's hash at the latest revision that all members have. It skips
// a member that has not published its client URLs, which holds the request until it has joined.
func hashMembers(ctx context.Context, c *Client, cluster *Cluster) map[uint64]memberHash {
	cluster = &Cluster{
		ID:      cluster.ID,
		Auth:    cluster.Auth,
		Members: cluster.filter(func(m *Member) bool { return len(m.GetClientURLs()) > 0 }),
	}
	oldest := cluster.Revision()
	for _, m := range cluster.up() {
		oldest = min(oldest, m.Status.GetHeader().GetRevision())
	}
	ctx, cancel := context.WithTimeout(ctx, 6*c.Timeout) // hashing a large database is slow
	defer cancel()
	return queryMembers(cluster, func(m *Member) memberHash {
		h := c.hash(ctx, m, cluster, oldest)
		h.requested = oldest
		return h
	})
}

// value returns the hash in the form in which it is compared.
func (h memberHash) value() kvhash.Hash {
	return kvhash.FromResponse(h.HashKVResponse, h.GetHeader().GetRevision(), h.requested)
}

func (c *Client) hash(ctx context.Context, m *Member, cluster *Cluster, revision int64) memberHash {
	client, err := c.Dial(m.Endpoint)
	if err != nil {
		return memberHash{err: err}
	}
	defer client.Close()
	status := func(ctx context.Context) (*pb.StatusResponse, error) {
		return RequestStatus(ctx, client.ActiveConnection())
	}
	return hashUnlessBlocked(ctx, status, func(ctx context.Context) memberHash {
		// Do not send a request that must fail, because it would count toward the member's error rate.
		h := memberHash{err: rpctypes.ErrUserEmpty}
		if !cluster.Auth.GetEnabled() || c.Anonymous == nil || !c.Anonymous(m.Endpoint) {
			maintenance := pb.NewMaintenanceClient(client.ActiveConnection())
			resp, err := maintenance.HashKV(ctx, &pb.HashKVRequest{Revision: revision}, grpc.WaitForReady(true))
			h = memberHash{HashKVResponse: resp, err: clientv3.ContextError(ctx, err)}
		}
		if urls := m.GetPeerURLs(); IsPermission(h.err) && c.SendToPeer != nil && len(urls) > 0 {
			if fromPeer := c.hashAsPeer(ctx, urls[0], cluster.ID, revision); fromPeer.err == nil || fromPeer.isPeerPortClosed {
				return fromPeer
			}
		}
		return h
	})
}

// hashUnlessBlocked calls hash, and cancels it if the member reports that it cannot write. A member
// flushes its database before it hashes, and that write may be the first to reveal a hung disk.
func hashUnlessBlocked(
	ctx context.Context, status func(context.Context) (*pb.StatusResponse, error), hash func(context.Context) memberHash,
) memberHash {
	ctx, cancel := context.WithCancel(ctx)
	var blocked *pb.StatusResponse
	var watcher sync.WaitGroup
	watcher.Go(func() {
		for range clock.Every(ctx, time.Second) {
			if s, err := status(ctx); err == nil && !(&Member{Status: s}).CanWrite() {
				blocked = s
				cancel()
				return
			}
		}
	})
	h := hash(ctx)
	cancel()
	watcher.Wait()
	if h.err != nil && blocked != nil {
		return memberHash{err: errors.New("the member cannot write"), blocked: blocked}
	}
	return h
}

// hashGroups groups members by their data.
type hashGroups []hashGroup

// hashGroup lists the members that have the same hash for the same revisions.
type hashGroup struct {
	hash  kvhash.Hash
	names []string
}

func (g *hashGroups) add(hash kvhash.Hash, name string) {
	for i, group := range *g {
		if group.hash.Comparable(hash) && group.hash.Hash == hash.Hash {
			(*g)[i].names = append(group.names, name)
			return
		}
	}
	*g = append(*g, hashGroup{hash, []string{name}})
}

// conflict returns the sorted names of groups that have different hashes for the same revisions, or nil.
func (g *hashGroups) conflict() []string {
	for _, group := range *g {
		var sides []string
		for _, other := range *g {
			if other.hash.Comparable(group.hash) {
				sides = append(sides, strings.Join(other.names, "+"))
			}
		}
		if len(sides) > 1 {
			slices.Sort(sides)
			return sides
		}
	}
	return nil
}

// hashesDiffer reports whether members have returned more than one hash.
func hashesDiffer(hashes map[uint64]memberHash) bool {
	distinct := map[uint32]bool{}
	for _, h := range hashes {
		if h.err == nil {
			distinct[h.GetHash()] = true
		}
	}
	return len(distinct) > 1
}

// keyspaceIsEmpty reports whether every member that has returned a hash confirms that it has no key at that revision.
func keyspaceIsEmpty(ctx context.Context, c *Client, cluster *Cluster, hashes map[uint64]memberHash) bool {
	hashed := &Cluster{Members: cluster.filter(func(m *Member) bool { return hashes[m.GetID()].err == nil })}
	empty := queryMembers(hashed, func(m *Member) bool {
		client, err := c.Dial(m.Endpoint)
		if err != nil {
			return false
		}
		defer client.Close()
		ctx, cancel := context.WithTimeout(ctx, c.Timeout)
		defer cancel()
		resp, err := client.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithCountOnly(), clientv3.WithSerializable(),
			clientv3.WithRev(hashes[m.GetID()].value().At))
		return err == nil && resp.Count == 0
	})
	return !slices.Contains(slices.Collect(maps.Values(empty)), false)
}

// withBlocked returns a copy of c that includes the symptoms of members that were found to be
// blocked during hashing.
func (c *Cluster) withBlocked(hashes map[uint64]memberHash) *Cluster {
	updated := *c
	updated.Members = nil
	for _, m := range c.Members {
		copied := *m
		if s := hashes[m.GetID()].blocked; s != nil { // keep the leader and indexes from the time of the survey
			copied.Status = proto.CloneOf(m.Status)
			copied.Status.Errors = s.GetErrors()
			copied.Status.ProtoReflect().SetUnknown(s.ProtoReflect().GetUnknown()) // the report
		}
		updated.Members = append(updated.Members, &copied)
	}
	return &updated
}

// hashAsPeer requests the hash from the peer port, as members do in a corruption check. With
// authentication enabled, the client API requires the root role for HashKV, but the peer port
// accepts this host's certificate.
func (c *Client) hashAsPeer(ctx context.Context, url string, cluster uint64, revision int64) (h memberHash) {
	if err := c.pingPeer(ctx, url); err != nil {
		return memberHash{err: err, isPeerPortClosed: IsTimeout(err) || isNetworkError(err)}
	}
	body, err := json.Marshal(&pb.HashKVRequest{Revision: revision})
	if err != nil {
		return memberHash{err: err}
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url+"/members/hashkv", bytes.NewReader(body))
	if err != nil {
		return memberHash{err: err}
	}
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("X-Etcd-Cluster-Id", fmt.Sprintf("%x", cluster))
	resp, err := c.SendToPeer(url, req)
	if err != nil {
		return memberHash{err: err}
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return memberHash{err: fmt.Errorf("%s: %s", req.URL, resp.Status)}
	}
	h.err = json.NewDecoder(io.LimitReader(resp.Body, maxResponseBytes)).Decode(&h.HashKVResponse)
	return h
}

// pingPeer sends a request that a peer port answers at once. A firewall that drops packets would otherwise use up
// the long timeout of the hash.
func (c *Client) pingPeer(ctx context.Context, url string) error {
	ctx, cancel := context.WithTimeout(ctx, c.Timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url+"/version", nil)
	if err != nil {
		return err
	}
	resp, err := c.SendToPeer(url, req)
	if err != nil {
		return err
	}
	return resp.Body.Close()
}
