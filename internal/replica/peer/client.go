package peer

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/clock"
	"kvd/internal/state/kvhash"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
)

const (
	membersTimeout        = 10 * time.Second
	hashTimeout           = 10 * time.Minute // hashing reads all of a member's data; callers set a shorter deadline
	maxResponseBytes      = 16 << 20         // limit for a JSON response
	maxLeaseResponseBytes = 100 << 20        // limit for a lease response, which may list many keys
)

// ClientOptions configures a client. A zero field takes the default given in its comment.
type ClientOptions struct {
	TLS          func() *tls.Config // called for each https request; must offer only http/1.1
	LocalAddress string             // source IP address; by default, the kernel chooses
	Election     time.Duration      // election timeout, which extends the dial and request timeouts; default 1 s
}

// Client sends non-Raft requests to the peer ports of other members. Each call tries each URL once,
// in order, until one gives a definitive response. Retrying is up to the caller. Redirects are not
// followed.
//
// A request ends when its context is done, or times out after 5 s plus two election timeouts. The
// timeout is 10 s for Members and 10 min for HashKV while the member responds to other requests.
type Client struct {
	http      *http.Client
	connector *connector
	timeout   time.Duration
}

// NewClient creates a client. It connects on the first request.
func NewClient(o ClientOptions) *Client {
	o.Election = cmp.Or(o.Election, time.Second)
	return newClient(newDialOptions(o.TLS, o.LocalAddress, o.Election).connector(0, 5*time.Second, true), o.Election)
}

func newClient(via *connector, election time.Duration) *Client {
	noRedirects := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return &Client{
		http:      &http.Client{Transport: via, CheckRedirect: noRedirects},
		connector: via, timeout: 5*time.Second + 2*election,
	}
}

// Close closes idle connections.
func (c *Client) Close() { c.connector.CloseIdleConnections() }

// httpResponse is a response whose body has been read.
type httpResponse struct {
	status int
	header http.Header
	body   []byte
}

// unexpected returns the error for a response that the client does not understand.
func (r *httpResponse) unexpected() error {
	return fmt.Errorf("unexpected response %d %q", r.status, r.body[:min(len(r.body), 200)])
}

// request sends a request and reads a response of at most limit bytes.
func (c *Client) request(
	ctx context.Context, httpMethod, url, path string, header map[string]string, body []byte, limit int64,
) (*httpResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	response, err := c.send(ctx, httpMethod, baseURL(url)+path, header, body, limit)
	if err != nil {
		return nil, fmt.Errorf("request %s from %s: %w", path, url, err)
	}
	return response, nil
}

func (c *Client) send(
	ctx context.Context, httpMethod, url string, header map[string]string, body []byte, limit int64,
) (*httpResponse, error) {
	request, err := http.NewRequestWithContext(ctx, httpMethod, url, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	for name, value := range header {
		request.Header.Set(name, value)
	}
	response, err := c.http.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(io.LimitReader(response.Body, limit+1))
	if err != nil {
		return nil, err
	}
	if int64(len(text)) > limit {
		return nil, fmt.Errorf("response %w: more than %d bytes", errTooLarge, limit)
	}
	return &httpResponse{status: response.StatusCode, header: response.Header, body: text}, nil
}

// finalErrors are errors that the other URLs of the same member would return, too.
var finalErrors = []error{
	member.ErrNotFound, member.ErrNotLearner, ErrNotReady, lease.ErrNotFound, mvcc.ErrCompacted, mvcc.ErrFuture, ErrMismatch,
}

// tryURLs calls ask with each URL in order, until it succeeds or returns a final error.
func tryURLs[T any](ctx context.Context, urls []string, query func(url string) (T, error)) (T, error) {
	var none T
	err := errors.New("the member has no peer URL")
	for _, url := range urls {
		var result T
		if result, err = query(url); err == nil {
			return result, nil
		}
		if ctx.Err() != nil || slices.ContainsFunc(finalErrors, func(final error) bool { return errors.Is(err, final) }) {
			break
		}
	}
	return none, err
}

// Members returns the cluster ID and the member list of the member at url.
func (c *Client) Members(ctx context.Context, url string) (member.ClusterID, []member.Member, error) {
	r, err := c.report(ctx, url, "/members")
	return r.Cluster, r.Members, err
}

// ListMembers is like Members, for a caller that is not a member and has its own HTTP client.
func ListMembers(ctx context.Context, via *http.Client, url string) ([]member.Member, error) {
	response, err := (&Client{http: via, timeout: membersTimeout}).request(ctx, http.MethodGet, url, "/members", nil, nil, maxResponseBytes)
	if err != nil {
		return nil, err
	}
	members, err := response.members()
	if err != nil {
		return nil, fmt.Errorf("get the member list from %s: %w", url, err)
	}
	return members, nil
}

func (r *httpResponse) members() (members []member.Member, err error) {
	if r.status == http.StatusGone { // The caller's certificate belongs to a removed member.
		return nil, fmt.Errorf("%w: %w", ErrRemoved, r.unexpected())
	}
	if r.status != http.StatusOK {
		return nil, r.unexpected()
	}
	if err := json.Unmarshal(r.body, &members); err != nil {
		return nil, err
	}
	return members, nil
}

// Versions returns the versions of the member at url.
func (c *Client) Versions(ctx context.Context, url string) (Versions, error) {
	response, err := c.request(ctx, http.MethodGet, url, "/version", nil, nil, maxResponseBytes)
	if err != nil {
		return Versions{}, err
	}
	var v versionsJSON
	if response.status != http.StatusOK || json.Unmarshal(response.body, &v) != nil {
		return Versions{}, fmt.Errorf("get the version of %s: %w", url, response.unexpected())
	}
	if v.Cluster == "not_decided" {
		v.Cluster = ""
	}
	if v.Storage == "unknown" {
		v.Storage = ""
	}
	return Versions(v), nil
}

// DowngradeEnabled reports whether the member at url has a cluster downgrade enabled.
func (c *Client) DowngradeEnabled(ctx context.Context, url string) (bool, error) {
	response, err := c.request(ctx, http.MethodGet, url, "/downgrade/enabled", nil, nil, maxResponseBytes)
	if err != nil {
		return false, err
	}
	enabled, err := strconv.ParseBool(string(response.body))
	if response.status != http.StatusOK || err != nil {
		return false, fmt.Errorf("get the downgrade status from %s: %w", url, response.unexpected())
	}
	return enabled, nil
}

// TokensInUse returns a member's record of the tokens in use, which the caller must verify. It fails for etcd.
func (c *Client) TokensInUse(ctx context.Context, urls []string) ([]byte, error) {
	return tryURLs(ctx, urls, func(url string) ([]byte, error) {
		response, err := c.request(ctx, http.MethodGet, url, tokensInUsePath, nil, nil, maxResponseBytes)
		if err != nil {
			return nil, err
		}
		if response.status != http.StatusOK {
			return nil, fmt.Errorf("get the tokens in use from %s: %w", url, response.unexpected())
		}
		return response.body, nil
	})
}

// whileResponsive returns a context that is canceled when the member at url fails to respond to a request
// in time. A long request needs that, because a host that loses power closes no connection.
func (c *Client) whileResponsive(ctx context.Context, url string) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var probing sync.WaitGroup
	probing.Go(func() {
		defer cancel()
		for range clock.Every(ctx, time.Second) {
			if _, err := c.request(ctx, http.MethodGet, url, "/version", nil, nil, maxResponseBytes); err != nil {
				return
			}
		}
	})
	return ctx, func() {
		cancel()
		probing.Wait()
	}
}

// HashKV returns a member's hash of the keyspace at a revision, or at the current revision if rev
// is 0. Its errors include ErrMismatch, mvcc.ErrCompacted and mvcc.ErrFuture.
func (c *Client) HashKV(ctx context.Context, urls []string, cluster member.ClusterID, rev int64) (member.Hash, error) {
	payload, err := json.Marshal(&pb.HashKVRequest{Revision: rev})
	if err != nil {
		return member.Hash{}, err
	}
	header := map[string]string{"Content-Type": "application/json", headerCluster: cluster.String()}
	slow := *c
	slow.timeout = hashTimeout
	return tryURLs(ctx, urls, func(url string) (member.Hash, error) {
		ctx, stop := c.whileResponsive(ctx, url)
		defer stop()
		response, err := slow.request(ctx, http.MethodGet, url, "/members/hashkv", header, payload, maxResponseBytes)
		if err != nil {
			return member.Hash{}, err
		}
		if err := response.hashError(); err != nil {
			return member.Hash{}, fmt.Errorf("hash of %s at revision %d: %w", url, rev, err)
		}
		var h pb.HashKVResponse
		if err := json.Unmarshal(response.body, &h); err != nil {
			return member.Hash{}, fmt.Errorf("hash of %s at revision %d: %w", url, rev, err)
		}
		hash := kvhash.FromResponse(&h, h.GetHeader().GetRevision(), rev)
		hash.Unverified = response.header.Get(headerUnverified) != ""
		return hash, nil
	})
}

func (r *httpResponse) hashError() error {
	text := string(r.body)
	switch {
	case r.status == http.StatusOK:
		return nil
	case r.status == http.StatusBadRequest && strings.Contains(text, textCompacted):
		return mvcc.ErrCompacted
	case r.status == http.StatusBadRequest && strings.Contains(text, textFuture):
		return mvcc.ErrFuture
	case r.status == http.StatusPreconditionFailed && strings.Contains(text, ErrMismatch.Error()):
		return ErrMismatch
	default:
		return r.unexpected()
	}
}

// Promote asks the leader to promote a learner to a voter. The token is the client's auth token, or
// empty. Its errors include member.ErrNotFound, member.ErrNotLearner, ErrNotReady and ErrTimeout.
func (c *Client) Promote(ctx context.Context, urls []string, id member.ID, token string) ([]member.Member, error) {
	header := map[string]string{}
	if token != "" {
		header["Authorization"] = token
	}
	path := "/members/promote/" + strconv.FormatUint(uint64(id), 10)
	return tryURLs(ctx, urls, func(url string) ([]member.Member, error) {
		response, err := c.request(ctx, http.MethodPost, url, path, header, nil, maxResponseBytes)
		if err != nil {
			return nil, err
		}
		if err := response.promotionError(); err != nil {
			return nil, fmt.Errorf("promote member %s: %w", id, err)
		}
		return response.members()
	})
}

func (r *httpResponse) promotionError() error {
	switch {
	case r.status == http.StatusOK:
		return nil
	case r.status == http.StatusRequestTimeout:
		return ErrTimeout
	case r.status == http.StatusNotFound:
		return member.ErrNotFound
	case r.status == http.StatusPreconditionFailed && strings.Contains(string(r.body), ErrNotReady.Error()):
		return ErrNotReady
	case r.status == http.StatusPreconditionFailed && strings.Contains(string(r.body), member.ErrNotLearner.Error()):
		return member.ErrNotLearner
	default:
		return r.unexpected()
	}
}

// Renew asks the leader to renew a lease. Its errors include lease.ErrNotFound and ErrBehind. After
// any other error, etcd retries in 50 ms.
func (c *Client) Renew(ctx context.Context, urls []string, id lease.ID) (ttl int64, err error) {
	payload, err := proto.Marshal(&pb.LeaseKeepAliveRequest{ID: int64(id)})
	if err != nil {
		return 0, err
	}
	return tryURLs(ctx, urls, func(url string) (int64, error) {
		text, err := c.leaseRequest(ctx, url, "/leases", payload)
		if err != nil {
			return 0, fmt.Errorf("renew lease %x: %w", int64(id), err)
		}
		var renewed pb.LeaseKeepAliveResponse
		if err := proto.Unmarshal(text, &renewed); err != nil {
			return 0, fmt.Errorf("renew lease %x: %w", int64(id), err)
		}
		if renewed.ID != int64(id) {
			return 0, fmt.Errorf("renew lease %x: the response is for lease %x", int64(id), renewed.ID)
		}
		return renewed.TTL, nil
	})
}

// TimeToLive asks the leader for a lease's remaining TTL. It returns the same errors as Renew.
func (c *Client) TimeToLive(ctx context.Context, urls []string, id lease.ID, keys bool) (*pb.LeaseTimeToLiveResponse, error) {
	payload, err := proto.Marshal(&pb.LeaseTimeToLiveRequest{ID: int64(id), Keys: keys})
	if err != nil {
		return nil, err
	}
	return tryURLs(ctx, urls, func(url string) (*pb.LeaseTimeToLiveResponse, error) {
		text, err := c.leaseRequest(ctx, url, "/leases/internal", wrapLeaseMessage(payload))
		if err != nil {
			return nil, fmt.Errorf("time to live of lease %x: %w", int64(id), err)
		}
		inner, err := unwrapLeaseMessage(text)
		if err != nil {
			return nil, fmt.Errorf("time to live of lease %x: %w", int64(id), err)
		}
		response := &pb.LeaseTimeToLiveResponse{}
		if err := proto.Unmarshal(inner, response); err != nil {
			return nil, fmt.Errorf("time to live of lease %x: %w", int64(id), err)
		}
		if response.ID != int64(id) {
			return nil, fmt.Errorf("time to live of lease %x: the response is for lease %x", int64(id), response.ID)
		}
		return response, nil
	})
}

func (c *Client) leaseRequest(ctx context.Context, url, path string, payload []byte) ([]byte, error) {
	header := map[string]string{"Content-Type": "application/protobuf"}
	response, err := c.request(ctx, http.MethodPost, url, path, header, payload, maxLeaseResponseBytes)
	if err != nil {
		return nil, err
	}
	switch response.status {
	case http.StatusOK:
		return response.body, nil
	case http.StatusNotFound:
		return nil, lease.ErrNotFound
	case http.StatusRequestTimeout:
		return nil, ErrBehind
	default:
		if strings.Contains(string(response.body), ErrNotLeader.Error()) {
			return nil, ErrNotLeader
		}
		return nil, response.unexpected()
	}
}
