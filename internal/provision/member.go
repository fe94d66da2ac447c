package provision

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/base/clock"
	"kvd/internal/client/apiclient"
	"kvd/internal/client/apiclient/memberlist"
	"kvd/internal/pki/adminclient"
	"kvd/internal/replica/rolling"
	"kvd/internal/state/member"
)

// promotionPollInterval is the delay between checks of whether the local member is still a learner.
const promotionPollInterval = 50 * time.Millisecond

// localMember is a client for the member on this host. It connects through the local socket.
type localMember struct{ socket string }

// isRunning reports whether the member accepts connections.
func (m localMember) isRunning() bool { return accepts("unix", m.socket) }

// accepts reports whether a connection to an address succeeds within apiclient.DialTimeout.
func accepts(network, address string) bool {
	conn, err := (&net.Dialer{Timeout: apiclient.DialTimeout}).Dial(network, address)
	if err != nil {
		return false
	}
	conn.Close()
	return true
}

// statusAt returns the HTTP status of a URL, or 0 on error. It does not verify the server, because this host may lack
// its CA, and the request holds no secret. cert may be nil.
func statusAt(ctx context.Context, at string, limit time.Duration, cert func(*tls.CertificateRequestInfo) (*tls.Certificate, error)) int {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, at, nil)
	if err != nil {
		return 0
	}
	unverified := &tls.Config{InsecureSkipVerify: true, GetClientCertificate: cert}
	client := &http.Client{Timeout: limit, Transport: &http.Transport{DisableKeepAlives: true, TLSClientConfig: unverified}}
	response, err := client.Do(request)
	if err != nil {
		return 0
	}
	response.Body.Close()
	return response.StatusCode
}

// call runs do with a client of the member and a deadline of apiclient.RequestTimeout.
func (m localMember) call(ctx context.Context, do func(context.Context, *clientv3.Client) error) error {
	ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
	defer cancel()
	c, err := apiclient.Connect(clientv3.Config{Endpoints: []string{"unix://" + m.socket}, DialTimeout: apiclient.DialTimeout})
	if err != nil {
		return err
	}
	defer c.Close()
	return do(ctx, c)
}

// members returns the cluster's member list. self is the local member, or nil if it is not in the
// list.
func (m localMember) members(ctx context.Context, options ...clientv3.OpOption) (all []*pb.Member, self *pb.Member, err error) {
	err = m.call(ctx, func(ctx context.Context, c *clientv3.Client) error {
		list, err := c.MemberList(ctx, options...)
		if err != nil {
			return err
		}
		all = list.Members
		if at := slices.IndexFunc(all, func(m *pb.Member) bool { return m.ID == list.Header.GetMemberId() }); at >= 0 {
			self = all[at]
		}
		return nil
	})
	return all, self, err
}

// checkQuorum returns an error unless the member completes a linearizable read. It does not wait for a leader.
func (m localMember) checkQuorum(ctx context.Context) error {
	return m.call(ctx, func(ctx context.Context, c *clientv3.Client) error {
		// A member that has not caught up since its start holds the read instead of rejecting it.
		status, err := pb.NewMaintenanceClient(c.ActiveConnection()).Status(ctx, &pb.StatusRequest{})
		switch {
		case err == nil && status.Leader == 0:
			return rpctypes.ErrNoLeader
		case status.GetIsLearner(): // It does not campaign, so it still names a leader that has failed.
			return rpctypes.Error(rpctypes.ErrGRPCNotSupportedForLearner)
		}
		ctx = clientv3.WithRequireLeader(ctx)
		_, err = pb.NewClusterClient(c.ActiveConnection()).MemberList(ctx, &pb.MemberListRequest{Linearizable: true})
		return rpctypes.Error(err)
	})
}

// knownMembers returns the local member's copy of the member list. It does not need quorum.
func (m localMember) knownMembers(ctx context.Context) ([]member.Member, error) {
	all, _, err := m.members(ctx, clientv3.WithSerializable())
	return memberlist.Convert(all), err
}

// awaitPromotion waits while the member still considers itself a learner. Another member may report
// the promotion before this one has applied it. Until this one has, it rejects most requests.
func (m localMember) awaitPromotion(ctx context.Context) {
	for m.isRunning() {
		if _, err := m.knownMembers(ctx); !isLearnerRejection(err) || clock.Sleep(ctx, promotionPollInterval) != nil {
			return
		}
	}
}

func isLearnerRejection(err error) bool {
	return errors.Is(err, rpctypes.Error(rpctypes.ErrGRPCNotSupportedForLearner))
}

// revision returns a revision that includes all acknowledged writes. It needs quorum.
func (m localMember) revision(ctx context.Context) (revision int64, err error) {
	err = m.call(ctx, func(ctx context.Context, c *clientv3.Client) error {
		response, err := c.Get(ctx, "\x00", clientv3.WithCountOnly())
		if err == nil {
			revision = response.Header.GetRevision()
		}
		return err
	})
	return revision, err
}

// updatePeerURL sets the local member's peer URL in the member list, if it differs.
func (m localMember) updatePeerURL(ctx context.Context, peerURL string) error {
	urls := []string{peerURL}
	_, self, err := m.members(ctx)
	if self == nil || member.SameURLs(self.PeerURLs, urls) {
		return err
	}
	update := func(ctx context.Context, c *clientv3.Client) error {
		_, err := c.MemberUpdate(ctx, self.ID, urls)
		return err
	}
	if m.call(ctx, update) == nil {
		return nil
	}
	// A member that has moved also publishes its URL itself. Raft drops the later of two concurrent
	// membership changes, which then times out.
	return m.call(ctx, update)
}

// authEnabled reports whether authentication is enabled.
func (m localMember) authEnabled(ctx context.Context) (enabled bool, err error) {
	err = m.call(ctx, func(ctx context.Context, c *clientv3.Client) error {
		status, err := c.AuthStatus(ctx)
		enabled = err == nil && status.Enabled
		return err
	})
	return enabled, err
}

// enableAuth enables authentication if it is disabled. The root user gets no password, because the local
// socket authenticates it by its Unix user.
func (m localMember) enableAuth(ctx context.Context) error {
	if enabled, err := m.authEnabled(ctx); err != nil || enabled {
		return err
	}
	return m.call(ctx, func(ctx context.Context, c *clientv3.Client) error {
		_, err := c.UserAddWithOptions(ctx, "root", "", &clientv3.UserAddOptions{NoPassword: true})
		if err != nil && !errors.Is(err, rpctypes.ErrUserAlreadyExist) {
			return err
		}
		if _, err := c.UserGrantRole(ctx, "root", "root"); err != nil {
			return err
		}
		_, err = c.AuthEnable(ctx)
		return err
	})
}

// callEndpoint sends a request to an HTTP endpoint below /kvd/cluster and decodes the response.
func (m localMember) callEndpoint(ctx context.Context, method, path string, request, response any) error {
	ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
	defer cancel()
	status, text, err := apiclient.AskLocal(ctx, m.socket, method, path, request)
	if err != nil {
		return err
	}
	if status != http.StatusOK {
		return errors.New(cmp.Or(strings.TrimSpace(string(text)), http.StatusText(status)))
	}
	return json.Unmarshal(text, response)
}

// mayStop asks once for permission to stop the member. It skips the member's configuration check,
// because the command has validated the settings that it wrote.
func (m localMember) mayStop(ctx context.Context) (rolling.Permission, error) {
	call := func(method, path string, request, response any) error {
		return m.callEndpoint(ctx, method, path, request, response)
	}
	return rolling.Client{Call: call}.MayStopForRepair()
}

// hasEndpoint reports whether the member serves an HTTP endpoint below /kvd/cluster, and has the keys for it.
func (m localMember) hasEndpoint(ctx context.Context, path string) bool {
	ctx, cancel := context.WithTimeout(ctx, apiclient.RequestTimeout)
	defer cancel()
	status, _, err := apiclient.AskLocal(ctx, m.socket, http.MethodGet, path, nil)
	return err == nil && status != http.StatusNotFound && status != adminclient.StatusNotSigner
}
