package peer

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"kvd/internal/replica/peer/address"
	"kvd/internal/state/member"
)

const (
	// addressPath is where a kvd member says which member and which process it is.
	addressPath = "/kvd/address"

	headerInstance = "X-Kvd-Instance" // the sender's address.Instance, in hexadecimal
	headerDialed   = "X-Kvd-Dialed"   // the URL at which a stream was requested
	headerMoved    = "X-Kvd-Moved"    // the new URLs of a sender that has moved
	headerOriginal = "X-Kvd-Original" // the URL of the original, if the sender knows that it is a clone

	// An address is vacant if it accepts no connection within connectTimeout, or gives no response
	// within queryTimeout. queryTimeout is longer, because a stalled process still accepts connections.
	connectTimeout = 2 * time.Second
	queryTimeout   = 8 * time.Second

	maxCandidates = 64               // URLs that other members can make this one try
	candidateTTL  = 15 * time.Second // how long such a URL, or a clone report, is kept unless it is repeated
	// cloneReportDelay is how long rejections must continue before they are reported. The last requests
	// of a process that has just been restarted look like those of a clone.
	cloneReportDelay = 2 * time.Second
)

// addressResponse is the JSON body of the response at addressPath.
type addressResponse struct {
	address.Response
	Others []string `json:"others"` // the URLs at which the server dials the other members
}

// announcement is what this member tells others about addresses.
type announcement struct {
	claims  []string // see address.Response
	others  []string // see addressResponse
	movedTo []string // this member's new URLs; nil unless it has moved
}

// directory implements both sides of addressPath, and holds what the requests of other members have
// told this one about addresses. It is safe for concurrent use.
type directory struct {
	self      *identity
	connector *connector
	memberOf  func(*x509.Certificate) member.ID // may be nil
	wake      chan struct{}                     // signaled when there is a new reason to search; capacity 1

	announced atomic.Pointer[announcement]
	clone     atomic.Pointer[address.CloneStatus] // of this process; only the Locator changes it

	mu          sync.Mutex
	rejected    time.Time            // when another member last rejected this process as a clone
	candidates  map[string]time.Time // URLs that have not been verified, and when they were last heard
	cloneReport string               // describes the latest rejection of a clone
	// firstCloneReport and lastCloneReport delimit the current series of rejections.
	firstCloneReport, lastCloneReport time.Time
}

func newDirectory(self *identity, dial dialOptions, memberOf func(*x509.Certificate) member.ID) *directory {
	dial.timeout = connectTimeout
	d := &directory{
		self: self, connector: dial.connector(0, queryTimeout, false), memberOf: memberOf,
		wake: make(chan struct{}, 1), candidates: map[string]time.Time{},
	}
	d.announced.Store(&announcement{})
	d.clone.Store(&address.CloneStatus{})
	return d
}

// observe returns the observations that follow from this member's identity.
func (d *directory) observe() address.Observations {
	o := address.Observations{Self: d.self.id, Instance: d.self.instance, Cluster: d.self.cluster, Clone: *d.clone.Load()}
	if d.self.history != nil {
		o.History = d.self.history()
	}
	if v := d.self.view.Load(); v != nil {
		o.Members = v.Members()
	}
	return o
}

// announce sets what this member tells others.
func (d *directory) announce(o address.Observations, hints map[member.ID]string) {
	a := &announcement{claims: o.Claims(), others: slices.Sorted(maps.Values(hints))}
	for _, m := range o.Members {
		a.others = append(a.others, m.PeerURLs...)
	}
	if o.Moved() {
		a.movedTo = o.Configured
	}
	d.announced.Store(a)
}

// ServeHTTP responds at addressPath. It notes if the sender has moved or is a clone.
func (d *directory) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	o := d.observe()
	if d.mayRedirect(r, o) {
		d.addCandidates(strings.Split(r.Header.Get(headerMoved), ","))
		if original := validURLs([]string{r.Header.Get(headerOriginal)}); original != nil {
			d.reportSenderAsClone(r, original[0])
		}
	}
	a := d.announced.Load()
	writeJSON(w, http.StatusOK, addressResponse{Others: a.others, Response: address.Response{
		Cluster: o.Cluster, History: o.History, Member: o.Self, Instance: o.Instance, Claims: a.claims, Clone: o.Clone.Isolated(),
	}})
}

// mayRedirect reports whether the sender of a request may suggest a URL. For a member that uses TLS,
// that requires a client certificate, which the listener has verified.
func (d *directory) mayRedirect(r *http.Request, o address.Observations) bool {
	from, _ := member.ParseID(r.Header.Get(headerFrom)) // 0 on error, which matches no member
	at := slices.IndexFunc(o.Members, func(m member.Member) bool { return m.ID == from })
	if at < 0 || r.Header.Get(headerCluster) != o.Cluster.String() {
		return false
	}
	usesTLS := slices.ContainsFunc(o.Members[at].PeerURLs, address.Secure)
	hasCertificate := r.TLS != nil && len(r.TLS.PeerCertificates) > 0
	return !usesTLS || hasCertificate && d.certifies(r.TLS, from)
}

// certifies reports whether the other end's certificate is acceptable for member id. It returns
// false only if the certificate names a different member.
func (d *directory) certifies(state *tls.ConnectionState, id member.ID) bool {
	named := d.certified(state)
	return named == 0 || named == id
}

// certified returns the member that a connection's certificate was issued to, or zero if it does not say.
func (d *directory) certified(state *tls.ConnectionState) member.ID {
	if d.memberOf == nil || state == nil || len(state.PeerCertificates) == 0 {
		return 0
	}
	return d.memberOf(state.PeerCertificates[0])
}

// addCandidates notes URLs at which members may be. It drops those that exceed maxCandidates.
func (d *directory) addCandidates(urls []string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, u := range validURLs(urls) {
		_, known := d.candidates[u]
		if known || len(d.candidates) < maxCandidates {
			d.candidates[u] = time.Now()
		}
		if !known {
			d.signal()
		}
	}
}

func (d *directory) signal() {
	select {
	case d.wake <- struct{}{}:
	default:
	}
}

// candidateURLs returns the URLs that were heard recently.
func (d *directory) candidateURLs() []string {
	d.mu.Lock()
	defer d.mu.Unlock()
	maps.DeleteFunc(d.candidates, func(_ string, at time.Time) bool { return time.Since(at) > candidateTTL })
	return slices.Collect(maps.Keys(d.candidates))
}

// reportClone records the rejection of a clone.
func (d *directory) reportClone(text string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	now := time.Now()
	if now.Sub(d.lastCloneReport) > candidateTTL {
		d.firstCloneReport = now
	}
	d.cloneReport = text
	d.lastCloneReport = now
}

// reportSenderAsClone records that the sender of a request is a clone.
func (d *directory) reportSenderAsClone(r *http.Request, original string) {
	from, _ := member.ParseID(r.Header.Get(headerFrom)) // The caller has found it to be a member.
	m, _ := d.self.view.Load().Member(from)
	host, _, _ := net.SplitHostPort(r.RemoteAddr) // empty for a Unix socket
	d.reportClone(address.DescribeClone(m, original, host))
}

// rejectedAsClone records that another member has rejected this process.
func (d *directory) rejectedAsClone() {
	d.reportClone("other members reject this process, because another one runs under its member ID; " +
		"find out which host is the copy, and stop the member there")
	d.mu.Lock()
	defer d.mu.Unlock()
	d.rejected = time.Now()
	d.signal()
}

// isRejected reports whether another member has recently rejected this process.
func (d *directory) isRejected() bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return time.Since(d.rejected) <= candidateTTL
}

// currentCloneReport describes a clone that is being rejected, or returns "".
func (d *directory) currentCloneReport() string {
	d.mu.Lock()
	defer d.mu.Unlock()
	if time.Since(d.lastCloneReport) > candidateTTL || d.lastCloneReport.Sub(d.firstCloneReport) < cloneReportDelay {
		return ""
	}
	return d.cloneReport
}

// queryAll asks all URLs concurrently. It returns the responses from this cluster, in the order of
// the URLs. It also returns the URLs at which those responders dial the other members.
func (d *directory) queryAll(ctx context.Context, urls []string) (responses []address.Response, others []string) {
	ctx, cancel := context.WithTimeout(ctx, queryTimeout)
	defer cancel()
	all := make([]*addressResponse, len(urls))
	var asking sync.WaitGroup
	for i, u := range urls {
		asking.Go(func() {
			if r, err := d.query(ctx, u); err == nil {
				all[i] = &r
			}
		})
	}
	asking.Wait()
	for _, r := range all {
		if r != nil && r.Cluster == d.self.cluster {
			responses = append(responses, r.Response)
			others = append(others, r.Others...)
		}
	}
	return responses, others
}

// query asks the server at a URL which member it is. etcd tells only its cluster.
func (d *directory) query(ctx context.Context, url string) (r addressResponse, err error) {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url+addressPath, nil)
	if err != nil {
		return r, err
	}
	d.self.setOwnHeaders(request.Header)
	request.Header.Set(headerMoved, strings.Join(d.announced.Load().movedTo, ","))
	request.Header.Set(headerOriginal, d.clone.Load().Original)
	response, err := d.connector.RoundTrip(request)
	if err != nil {
		return r, err
	}
	defer response.Body.Close()
	r.URL = url
	switch response.StatusCode {
	case http.StatusOK:
		err = json.NewDecoder(io.LimitReader(response.Body, maxShortResponseBytes)).Decode(&r)
		if err == nil && (r.Instance == 0 || !d.certifies(response.TLS, r.Member)) {
			err = fmt.Errorf("%s has not shown that it is member %s", url, r.Member)
		}
		return r, err
	case http.StatusNotFound:
		report, err := newClient(d.connector, 0).Report(ctx, url)
		r.Cluster = report.Cluster
		r.History = report.History
		return r, err
	}
	return r, fmt.Errorf("%s: unexpected status %d", url, response.StatusCode)
}

// maxClones limits the rejected instances that are remembered for one member.
const maxClones = 16

// errClone is the response to a process that runs under the ID of another one.
var errClone = errors.New("another process runs under this member ID")

func newInstance() address.Instance { return address.Instance(rand.Uint64() | 1) }

// instances records which process is accepted as another member, and which are its clones.
type instances struct {
	admitted atomic.Uint64
	checking sync.Mutex // held during a check, so that concurrent requests share its result
	// clones holds the URL of each clone's original. A clone stays rejected when its original stops,
	// because it does not know the votes that the original has cast since the copy.
	clones atomic.Pointer[map[address.Instance]string]
}

// forgetClones drops the rejections, which were based on URLs that the member no longer has.
func (in *instances) forgetClones() { in.clones.Store(nil) }

// originalOf returns the URL of the process that an instance is a clone of, or "" if the instance is
// admitted. It calls check only if no result is cached for the instance.
func (in *instances) originalOf(instance address.Instance, check func() string) string {
	if in.admitted.Load() == uint64(instance) {
		return ""
	}
	in.checking.Lock()
	defer in.checking.Unlock()
	known := in.clones.Load()
	switch {
	case in.admitted.Load() == uint64(instance):
		return ""
	case known != nil && (*known)[instance] != "":
		return (*known)[instance]
	}
	original := check()
	if original == "" {
		in.admitted.Store(uint64(instance))
		return ""
	}
	next := map[address.Instance]string{instance: original}
	if known != nil && len(*known) < maxClones {
		maps.Copy(next, *known)
	}
	in.clones.CompareAndSwap(known, &next)
	return original
}

// admitInstance checks that neither the sender of a Raft request nor this process is a clone. The
// first request from each process waits while this member asks the sender's address which process
// runs there. p is nil for an unknown sender. If admitInstance returns false, it has written the
// response.
func (l *links) admitInstance(w http.ResponseWriter, r *http.Request, p *peer) bool {
	if l.self.isolated.Load() {
		http.Error(w, errIsolated.Error(), http.StatusServiceUnavailable)
		return false
	}
	instance, err := strconv.ParseUint(r.Header.Get(headerInstance), 16, 64)
	if p == nil || err != nil { // etcd does not identify its processes.
		return true
	}
	original := p.instances.originalOf(address.Instance(instance), func() string {
		o := l.directory.observe()
		o.Responses, _ = l.directory.queryAll(p.ctx, p.urls.all())
		return o.OriginalOf(p.id, address.Instance(instance))
	})
	if original == "" {
		return true
	}
	l.directory.reportSenderAsClone(r, original)
	http.Error(w, errClone.Error(), http.StatusPreconditionFailed)
	return false
}
