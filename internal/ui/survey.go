package ui

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/test/bufconn"

	"kvd/internal/api"
	"kvd/internal/base/parallel"
	"kvd/internal/client/apiclient"
	"kvd/internal/doctor"
	"kvd/internal/transport/localhost"
)

const (
	surveyTimeout = 3 * time.Second // for one round of requests
	surveyTTL     = 2 * time.Second // how long a result is reused for the same user
	tokenRetry    = time.Minute     // how long to wait before replacing a new token that a member has rejected
	maxSurveys    = 16              // concurrent surveys, each for a different user; others wait
)

// surveys holds each user's surveys. A survey waits for its timeouts if members hang, so users must
// not have to wait for each other.
type surveys struct {
	running semaphore

	mu           sync.Mutex
	users        map[string]*userSurveys // a change of users or roles discards all entries
	authRevision uint64
}

// userSurveys serializes one user's surveys and caches the latest one.
type userSurveys struct {
	sem  semaphore // capacity 1; guards the other fields
	last survey    // zero before the first survey
	// token identifies the user to the other members. It is reused because issuing one adds an entry
	// to the Raft log.
	token     string
	keepUntil time.Time // the token is not replaced before this time
}

func (s *surveys) of(user string, authRevision uint64) *userSurveys {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.users == nil || authRevision != s.authRevision {
		s.users = map[string]*userSurveys{}
		s.authRevision = authRevision
	}
	if s.users[user] == nil {
		s.users[user] = &userSurveys{sem: make(semaphore, 1)}
	}
	return s.users[user]
}

// survey is the result of a cluster survey made as one user.
type survey struct {
	*doctor.Cluster
	token string
}

// survey surveys the cluster with the UI user's permissions.
func (s *Server) survey(ctx context.Context, v api.UIUser) (survey, error) {
	own := s.surveys.of(v.Name(), s.d.View().Users.Revision())
	if err := own.sem.acquire(ctx); err != nil {
		return survey{}, err
	}
	defer own.sem.release()
	if own.last.Cluster != nil && time.Since(own.last.At) < surveyTTL {
		return own.last, nil
	}
	if err := s.surveys.running.acquire(ctx); err != nil {
		return survey{}, err
	}
	defer s.surveys.running.release()
	if own.token != "" {
		result, err := s.surveyWith(ctx, v, own)
		if !result.rejectsToken(err) || time.Now().Before(own.keepUntil) {
			return result, err
		}
	}
	signing, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	own.token = v.Token(signing)
	result, err := s.surveyWith(ctx, v, own)
	if result.rejectsToken(err) {
		own.keepUntil = time.Now().Add(tokenRetry)
	}
	return result, err
}

// surveyWith runs one survey with the user's token, and caches its result. The caller holds own.sem.
func (s *Server) surveyWith(ctx context.Context, v api.UIUser, own *userSurveys) (result survey, err error) {
	result = survey{token: own.token}
	client, done := s.doctorClient(ctx, v, own.token)
	defer done()
	result.Cluster, err = doctor.Survey(ctx, client)
	if err != nil {
		return result, err
	}
	if ctx.Err() != nil { // members that had not responded yet would be shown as down
		return result, ctx.Err()
	}
	own.last = result
	return result, nil
}

// rejectsToken reports whether a member rejected the token of a survey that ended with err.
func (s survey) rejectsToken(err error) bool {
	rejected := func(err error) bool { return errors.Is(rpctypes.Error(err), rpctypes.ErrInvalidAuthToken) }
	if err != nil {
		return rejected(err)
	}
	return slices.ContainsFunc(s.Members, func(m *doctor.Member) bool { return rejected(m.Err) })
}

// doctorClient returns a client that queries the members as the UI user. It is valid until done is
// called.
//
// The client reaches this member in-process, and the other members at their client ports. There,
// the token identifies the user and the host's certificate authenticates the connection, as it does
// for kvctl on this host.
func (s *Server) doctorClient(ctx context.Context, v api.UIUser, token string) (_ *doctor.Client, done func()) {
	r := &routes{tls: s.d.TLS, token: token, monitoring: s.d.Monitoring, inProcess: bufconn.Listen(64 << 10)}
	c := &doctor.Client{
		Timeout: surveyTimeout, HasCredentials: v.Name() != "", Passive: true,
		Anonymous: func(endpoint string) bool { return token == "" && endpoint != r.self },
		Dial:      r.dial, CheckReachable: r.reach, Get: r.get,
		TLS: func(_ string, peer bool) *tls.Config { return r.tls(peer) },
	}
	if v.Admin() { // administrators may request any member's hash
		c.SendToPeer = func(_ string, request *http.Request) (*http.Response, error) { return r.send(request, true) }
	}
	members := s.d.View().Members
	self, _ := members.Member(s.d.ID)
	r.self = append(slices.Clip(self.ClientURLs), "http://this-member")[0]
	c.Endpoints = []string{r.self}
	if self.Learner { // a learner does not serve the member list
		c.Endpoints = nil
		for _, m := range members.Members() {
			if !m.Learner {
				c.Endpoints = append(c.Endpoints, m.ClientURLs...)
			}
		}
	}
	return c, parallel.Start(ctx, func(ctx context.Context) { _ = v.Serve(ctx, r.inProcess) }) // An in-process listener does not fail.
}

// routes connects to the members, in-process or over the network.
type routes struct {
	self       string // the endpoint that is served in-process
	inProcess  *bufconn.Listener
	monitoring http.Handler
	tls        func(peer bool) *tls.Config
	token      string
}

func (r *routes) dial(endpoints ...string) (*clientv3.Client, error) {
	config := clientv3.Config{Endpoints: endpoints}
	dial := localhost.DialTarget
	if slices.Equal(endpoints, []string{r.self}) {
		config.Endpoints = []string{"http://localhost"}
		dial = func(ctx context.Context, _ string) (net.Conn, error) { return r.inProcess.DialContext(ctx) }
	} else {
		config.TLS = r.tls(false)
		config.Token = r.token
	}
	config.DialOptions = []grpc.DialOption{grpc.WithContextDialer(dial), grpc.WithChainUnaryInterceptor(markAsPoll)}
	return apiclient.Connect(config)
}

// markAsPoll keeps the members from auditing every repetition of a status request.
func markAsPoll(
	ctx context.Context, method string, request, reply any, conn *grpc.ClientConn,
	invoke grpc.UnaryInvoker, options ...grpc.CallOption,
) error {
	return invoke(metadata.AppendToOutgoingContext(ctx, api.PollKey, "true"), method, request, reply, conn, options...)
}

func (r *routes) reach(ctx context.Context, endpoint string) error {
	u, err := url.Parse(endpoint)
	var conn net.Conn
	switch {
	case err != nil || endpoint == r.self:
		return err
	case u.Scheme == "http":
		conn, err = dialNetwork(ctx, "tcp", u.Host)
	case u.Scheme == "https":
		conn, err = localhost.DialTLS(ctx, r.tls(false), "tcp", u.Host)
	default:
		return nil
	}
	if err == nil {
		conn.Close()
	}
	return err
}

func (r *routes) get(ctx context.Context, endpoint, path string) (*http.Response, error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, endpoint+path, nil)
	if err != nil {
		return nil, err
	}
	if endpoint == r.self {
		w := httptest.NewRecorder()
		r.monitoring.ServeHTTP(w, request)
		return w.Result(), nil
	}
	return r.send(request, false)
}

// send sends an HTTP request. It does not follow redirects, so that the member's certificate is
// presented only to members.
func (r *routes) send(request *http.Request, peer bool) (*http.Response, error) {
	transport := &http.Transport{TLSClientConfig: r.tls(peer), DisableKeepAlives: true, DialContext: dialNetwork}
	return transport.RoundTrip(request)
}

func dialNetwork(ctx context.Context, network, address string) (net.Conn, error) {
	return localhost.Dial(ctx, new(net.Dialer), network, address)
}
