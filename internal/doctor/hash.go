package doctor

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// memberHash is the hash of a member's data up to a revision.
type memberHash struct {
	*pb.HashKVResponse
	err error
}

// hashMembers asks all members for the hash at the newest revision that all of them have.
func hashMembers(ctx context.Context, c *Client, v *Cluster) map[uint64]memberHash {
	oldest := v.Revision()
	for _, m := range v.up() {
		oldest = min(oldest, m.Status.GetHeader().GetRevision())
	}
	ctx, cancel := context.WithTimeout(ctx, 6*c.Timeout) // a large store takes its time
	defer cancel()
	return queryMembers(v, func(m *Member) memberHash {
		h := c.hash(ctx, m.Endpoint, oldest)
		if urls := m.GetPeerURLs(); IsPermission(h.err) && c.AskPeer != nil && len(urls) > 0 {
			if asked := c.hashAsPeer(ctx, urls[0], v.ID, oldest); asked.err == nil {
				return asked
			}
		}
		return h
	})
}

func (c *Client) hash(ctx context.Context, endpoint string, revision int64) memberHash {
	client, err := c.Dial(endpoint)
	if err != nil {
		return memberHash{err: err}
	}
	defer client.Close()
	resp, err := pb.NewMaintenanceClient(client.ActiveConnection()).HashKV(ctx, &pb.HashKVRequest{Revision: revision}, grpc.WaitForReady(true))
	return memberHash{resp, clientv3.ContextError(ctx, err)}
}

// hashAsPeer asks at the port for members, as they do to compare their data. With authentication on,
// a client needs the role root for it; this host's certificate does not.
func (c *Client) hashAsPeer(ctx context.Context, url string, cluster uint64, revision int64) (h memberHash) {
	question, err := json.Marshal(&pb.HashKVRequest{Revision: revision})
	if err != nil {
		return memberHash{err: err}
	}
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, url+"/members/hashkv", bytes.NewReader(question))
	if err != nil {
		return memberHash{err: err}
	}
	req.Header.Set("Content-Type", "application/json")
	req.Header.Set("X-Etcd-Cluster-Id", fmt.Sprintf("%x", cluster))
	resp, err := c.AskPeer(url, req)
	if err != nil {
		return memberHash{err: err}
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return memberHash{err: fmt.Errorf("%s: %s", req.URL, resp.Status)}
	}
	h.err = json.NewDecoder(io.LimitReader(resp.Body, pageBytes)).Decode(&h.HashKVResponse)
	return h
}
