package takeover

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/url"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/base/prose"
	"kvd/internal/client/apiclient"
	"kvd/internal/client/snapshotfile"
	"kvd/internal/cluster/survey"
	"kvd/internal/config"
	"kvd/internal/daemon"
	"kvd/internal/provision/remote"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/wal"
)

// requestTimeout bounds a request that a healthy member serves at once.
const requestTimeout = 5 * time.Second

// errOtherData means that the running server does not use the member's data on this host.
var errOtherData = errors.New("serves other data")

// clusterClient reaches the local member through its client port, and all members through their peer
// ports. Other members' client ports may be unreachable from this host, but their peer ports must
// be reachable for the cluster to work.
type clusterClient struct {
	config      *config.Config // of the local member
	credentials apiclient.Credentials
	id          member.ClusterID
	self        member.ID
	peers       *peer.Client
	members     []member.Member  // set by refresh
	states      survey.Members   // set by checkHealth
	client      *clientv3.Client // set by connect
}

// openCluster reads the identity of the member that c configures. It does not connect yet.
func openCluster(c *config.Config, credentials apiclient.Credentials) (*clusterClient, error) {
	identity, err := wal.IdentityOf(c.Paths().Log)
	if err != nil {
		return nil, fmt.Errorf("read the member's data in %s: %w", c.Member.DataDir, err)
	}
	peers, err := daemon.NewPeerClient(c)
	if err != nil {
		return nil, err
	}
	return &clusterClient{
		config: c, credentials: credentials, peers: peers,
		id: member.ClusterID(identity.Cluster), self: member.ID(identity.Member),
	}, nil
}

func (cc *clusterClient) close() {
	cc.peers.Close()
	if cc.client != nil {
		cc.client.Close()
	}
}

// refresh fetches the member list from the local member, and returns that member's versions. It
// needs no quorum.
func (cc *clusterClient) refresh(ctx context.Context) (own peer.Versions, err error) {
	urls := slices.Concat(config.URLStrings(cc.config.Advertise.Peer), dialable(cc.config.Listen.Peer))
	err = firstSuccess(ctx, urls, func(ctx context.Context, url string) error {
		report, err := cc.peers.Report(ctx, url)
		if err != nil {
			return err
		}
		if report.Cluster != cc.id {
			return fmt.Errorf("%s %w: it belongs to cluster %s, but the data in %s belongs to cluster %s",
				url, errOtherData, report.Cluster, cc.config.Member.DataDir, cc.id)
		}
		cc.members = report.Members
		own, err = cc.peers.Versions(ctx, url)
		return err
	})
	if err != nil {
		return own, fmt.Errorf("query this member on its peer port: %w", err)
	}
	return own, nil
}

// versions returns the versions of the members that respond.
func (cc *clusterClient) versions(ctx context.Context) (all []peer.Versions) {
	for _, m := range cc.members {
		if v, err := cc.versionsOf(ctx, m); err == nil {
			all = append(all, v)
		}
	}
	return all
}

func (cc *clusterClient) versionsOf(ctx context.Context, m member.Member) (v peer.Versions, err error) {
	err = firstSuccess(ctx, m.PeerURLs, func(ctx context.Context, url string) (err error) {
		v, err = cc.peers.Versions(ctx, url)
		return err
	})
	return v, err
}

// bytesInUse returns the size of the largest data that a member reports, or 0 if none does.
func (cc *clusterClient) bytesInUse(ctx context.Context) (largest int64) {
	for _, m := range cc.members {
		_ = firstSuccess(ctx, m.PeerURLs, func(ctx context.Context, url string) error { // The member may be down, or run etcd.
			status, err := cc.peers.MemberStatus(ctx, url)
			largest = max(largest, status.BytesInUse)
			return err
		})
	}
	return largest
}

// position returns the local member's index in the member list, or -1 if it is not listed.
func (cc *clusterClient) position() int {
	return slices.IndexFunc(cc.members, func(m member.Member) bool { return m.ID == cc.self })
}

// connect connects to the local member's client port, and checks that the client has the root role.
// refresh must have succeeded.
func (cc *clusterClient) connect(ctx context.Context) error {
	if at := cc.position(); at >= 0 && cc.members[at].Learner {
		return errors.New(`this member is a learner, which serves no administrative requests; promote it first with "member promote"`)
	}
	credentials := remote.Credentials(cc.credentials, cc.config, remote.LocalMember)
	urls := slices.Concat(dialable(cc.config.Listen.Client), config.URLStrings(cc.config.Advertise.Client))
	dial := func(request context.Context, url string) error {
		spec := &clientv3.ConfigSpec{
			Endpoints: []string{url}, DialTimeout: requestTimeout,
			Secure: &clientv3.SecureConfig{Cacert: credentials.CACert, Cert: credentials.Cert, Key: credentials.Key},
		}
		if err := (apiclient.Transport{Spec: spec, Logger: zap.NewNop()}).CheckReachable(request, url); err != nil {
			return err
		}
		client, err := credentials.Dial(ctx, []string{url})
		if err != nil {
			return err
		}
		users, err := client.UserList(request)
		if err == nil && users.Header != nil && member.ID(users.Header.MemberId) != cc.self {
			err = fmt.Errorf("%s leads to member %x, but the data in %s belongs to member %s",
				url, users.Header.MemberId, cc.config.Member.DataDir, cc.self)
		}
		if err != nil {
			client.Close()
			return err
		}
		cc.client = client
		return nil
	}
	var denied error
	// The command on another host may be moving leadership, which drops requests.
	err := retryFor(ctx, requestTimeout, func() error {
		err := firstSuccess(ctx, urls, dial)
		if isDenied(err) {
			denied = err
			return nil
		}
		return err
	})
	switch {
	case denied != nil:
		return fmt.Errorf("authentication is enabled, and the command needs the root role; "+
			"give --user, or root's certificate with --cert and --key (%w)", denied)
	case err == nil:
		return nil
	case credentials.Cert == "" && (cc.config.ClientTLS.ClientCertAuth || cc.config.ClientTLS.TrustedCAFile != ""):
		return fmt.Errorf("the client port requires a certificate, and the member's own lacks the clientAuth key usage; "+
			"give --cert and --key (%w)", err)
	}
	return fmt.Errorf("this member does not serve requests on its client port; "+
		"check that it has quorum and, with TLS, give --cacert, --cert and --key (%w)", err)
}

func isDenied(err error) bool {
	return errors.Is(err, rpctypes.ErrUserEmpty) || errors.Is(err, rpctypes.ErrPermissionDenied) ||
		errors.Is(err, rpctypes.ErrUserNotFound) || errors.Is(err, rpctypes.ErrAuthFailed)
}

// databaseBytes returns the size of the local member's database, including free pages.
func (cc *clusterClient) databaseBytes(ctx context.Context) (size int64, err error) {
	err = retryFor(ctx, requestTimeout, func() error {
		request, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		status, err := clientv3.RetryMaintenanceClient(cc.client, cc.client.ActiveConnection()).Status(request, &pb.StatusRequest{})
		if err != nil {
			return fmt.Errorf("query the size of the database: %w", err)
		}
		size = status.DbSize
		return nil
	})
	return size, err
}

// sameMembers reports whether two member lists have the same voters and learners.
func sameMembers(a, b []member.Member) bool {
	isMissing := func(m member.Member) bool {
		return !slices.ContainsFunc(b, func(other member.Member) bool { return other.ID == m.ID && other.Learner == m.Learner })
	}
	return len(a) == len(b) && !slices.ContainsFunc(a, isMissing)
}

// saveSnapshot saves a snapshot of the local member.
func (cc *clusterClient) saveSnapshot(ctx context.Context, c Console, path string) error {
	_, err := snapshotfile.Save(ctx, snapshotfile.Options{
		Logger: zap.NewNop(), Inspect: func() (int64, bool) { return 0, false },
		StartProgress: func(int64) snapshotfile.Progress { return &downloadProgress{console: c, printed: time.Now()} },
	}, cc.client, path)
	return err
}

// downloadProgress prints the size of a download every few seconds.
type downloadProgress struct {
	console Console
	bytes   int64
	printed time.Time
}

// Write implements snapshotfile.Progress.
func (p *downloadProgress) Write(b []byte) (int, error) {
	p.bytes += int64(len(b))
	if time.Since(p.printed) >= progressInterval {
		p.printed = time.Now()
		p.console.Printf("  %s saved", prose.Bytes(p.bytes))
	}
	return len(b), nil
}

// Clear implements snapshotfile.Progress.
func (*downloadProgress) Clear() {}

// dialable returns the listen URLs with loopback in place of the wildcard address.
func dialable(listen []url.URL) (urls []string) {
	for _, u := range listen {
		if ip := net.ParseIP(u.Hostname()); ip.IsUnspecified() {
			u.Host = net.JoinHostPort("127.0.0.1", u.Port())
		}
		urls = append(urls, u.String())
	}
	return urls
}

// firstSuccess tries a request at each distinct URL until one succeeds. If all fail, it returns the
// first error that a server sent or, if no server sent one, the last error.
func firstSuccess(ctx context.Context, urls []string, request func(ctx context.Context, url string) error) error {
	var served error
	last := errors.New("the member has no URL")
	for i, url := range urls {
		if slices.Index(urls, url) < i {
			continue
		}
		attempt, cancel := context.WithTimeout(ctx, requestTimeout)
		last = request(attempt, url)
		cancel()
		if last == nil {
			return nil
		}
		if _, ok := errors.AsType[rpctypes.EtcdError](last); (ok || errors.Is(last, errOtherData)) && served == nil {
			served = last
		}
	}
	return cmp.Or(served, last)
}
