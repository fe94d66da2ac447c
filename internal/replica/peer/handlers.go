package peer

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net/http"
	"strconv"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"kvd/internal/base/wire"
	"kvd/internal/state/lease"
	"kvd/internal/state/member"
	"kvd/internal/state/mvcc"
)

// maxQueryBytes limits the body of a non-Raft request from another member.
const maxQueryBytes = 64 << 10

// Routes registers the handlers of the peer port.
func (t *Transport) Routes(mux *http.ServeMux) {
	mux.HandleFunc("/raft", t.servePost)
	mux.HandleFunc("/raft/stream/", t.serveStream)
	mux.HandleFunc("/raft/snapshot", t.serveSnapshot)
	mux.HandleFunc("/raft/probing", t.serveProbe)
	mux.Handle("GET "+addressPath, t.directory)
	if t.queries.Side != nil {
		mux.HandleFunc("POST "+SidePath, t.serveSide)
	}
	t.queries.routes(mux)
}

// queries serves the non-Raft requests of other members.
type queries struct {
	Handlers
	self        *identity
	tokenDigest member.ID
	maxLearners int
	logger      *slog.Logger
	body        func(http.ResponseWriter, *http.Request) (b *requestBody, done func() bool)
}

func (q *queries) routes(mux *http.ServeMux) {
	for path, query := range map[string]struct {
		answer   http.HandlerFunc
		answered bool
	}{
		"/members":           {q.members, q.Members != nil},
		"/members/hashkv":    {q.hash, q.HashKV != nil},
		"/members/promote/":  {q.promote, q.Promote != nil},
		"/leases":            {q.renew, q.Renew != nil},
		"/leases/internal":   {q.timeToLive, q.TimeToLive != nil},
		"/version":           {q.versions, q.Versions != nil},
		"/downgrade/enabled": {q.downgrade, q.Downgrade != nil},
		memberStatusPath:     {q.memberStatus, q.MemberStatus != nil},
		leasePath + "{id}":   {q.observeLease, q.ObserveLease != nil},
		restartPath:          {q.restart, q.Restarts != nil},
		tokensInUsePath:      {q.tokensInUse, q.TokensInUse != nil},
	} {
		if query.answered {
			mux.HandleFunc(path, query.answer)
		}
	}
}

func (q *queries) members(w http.ResponseWriter, r *http.Request) {
	if !requireMethod(w, r, http.MethodGet) {
		return
	}
	q.self.setClusterHeader(w)
	if r.URL.Query().Has(historyQuery) {
		q.self.setHistory(w.Header())
		w.Header().Set(headerToken, q.tokenDigest.String())
		w.Header().Set(headerMaxLearners, strconv.Itoa(q.maxLearners))
	}
	writeMembers(w, q.Members())
}

func writeMembers(w http.ResponseWriter, members []member.Member) {
	if members == nil {
		members = []member.Member{} // encode as [] instead of null
	}
	w.Header().Set("Content-Type", "application/json")
	json.NewEncoder(w).Encode(members) //nolint:errcheck // the requesting member has disconnected
}

// tokensInUsePath is where a kvd member returns its signed record of the tokens in use.
const tokensInUsePath = "/kvd/tokens-in-use"

func (q *queries) tokensInUse(w http.ResponseWriter, r *http.Request) {
	if !requireMethod(w, r, http.MethodGet) {
		return
	}
	w.Header().Set("Content-Type", "application/octet-stream")
	w.Write(q.TokensInUse()) //nolint:errcheck // the requesting member has disconnected
}

// tokenKey is the context key for the client's auth token in a forwarded promotion.
type tokenKey struct{}

// Token returns the auth token of the client whose promotion request another member has forwarded,
// or "" if there is none.
func Token(ctx context.Context) string {
	token, _ := ctx.Value(tokenKey{}).(string)
	return token
}

func (q *queries) promote(w http.ResponseWriter, r *http.Request) {
	if !requireMethod(w, r, http.MethodPost) {
		return
	}
	q.self.setClusterHeader(w)
	text := strings.TrimPrefix(r.URL.Path, "/members/promote/")
	id, err := strconv.ParseUint(text, 10, 64)
	if err != nil {
		http.Error(w, fmt.Sprintf("member %s not found in cluster", text), http.StatusNotFound)
		return
	}
	ctx := r.Context()
	if token := r.Header.Get("Authorization"); token != "" {
		ctx = context.WithValue(ctx, tokenKey{}, token)
	}
	members, err := q.Promote(ctx, member.ID(id))
	switch {
	case err == nil:
		writeMembers(w, members)
		return
	case errors.Is(err, member.ErrNotFound):
		http.Error(w, member.ErrNotFound.Error(), http.StatusNotFound)
	case errors.Is(err, member.ErrNotLearner):
		http.Error(w, member.ErrNotLearner.Error(), http.StatusPreconditionFailed)
	case errors.Is(err, ErrNotReady):
		http.Error(w, textNotReady, http.StatusPreconditionFailed)
	default:
		jsonError(w, http.StatusInternalServerError, "Internal Server Error")
	}
	q.logger.Warn("failed to promote a member", "member-id", member.ID(id).String(), "error", err)
}

func (q *queries) hash(w http.ResponseWriter, r *http.Request) {
	if !requireMethod(w, r, http.MethodGet) {
		return
	}
	if remote := r.Header.Get(headerCluster); remote != "" && remote != q.self.cluster.String() {
		http.Error(w, ErrMismatch.Error(), http.StatusPreconditionFailed)
		return
	}
	text, err := q.readBody(w, r)
	if err != nil {
		http.Error(w, "error reading body", http.StatusBadRequest)
		return
	}
	var query pb.HashKVRequest
	if err := json.Unmarshal(text, &query); err != nil {
		http.Error(w, "error unmarshalling request", http.StatusBadRequest)
		return
	}
	hash, err := q.HashKV(r.Context(), query.Revision)
	switch {
	case errors.Is(err, mvcc.ErrCompacted):
		http.Error(w, textCompacted, http.StatusBadRequest)
	case errors.Is(err, mvcc.ErrFuture):
		http.Error(w, textFuture, http.StatusBadRequest)
	case err != nil:
		http.Error(w, err.Error(), http.StatusBadRequest)
	default:
		q.self.setClusterHeader(w)
		if hash.Unverified {
			w.Header().Set(headerUnverified, "true")
		}
		writeJSON(w, http.StatusOK, &pb.HashKVResponse{
			Header: &pb.ResponseHeader{Revision: hash.Revision},
			Hash:   hash.Hash, CompactRevision: hash.Compacted, HashRevision: hash.At,
		})
	}
}

// Error texts that members exchange. They must match etcd's.
const (
	textCompacted = "mvcc: required revision has been compacted"
	textFuture    = "mvcc: required revision is a future revision"
	textNotReady  = "etcdserver: can only promote a learner member which is in sync with leader"
	textNoLease   = "lease not found"
)

// readBody reads a request body of at most maxQueryBytes.
func (q *queries) readBody(w http.ResponseWriter, r *http.Request) ([]byte, error) {
	body, done := q.body(w, r)
	defer done()
	return io.ReadAll(http.MaxBytesReader(w, io.NopCloser(body), maxQueryBytes))
}

// readLeaseRequest reads and parses a lease request. On failure, it writes an error response and
// returns false.
func (q *queries) readLeaseRequest(w http.ResponseWriter, r *http.Request, parse func([]byte) error) bool {
	if r.Method != http.MethodPost {
		http.Error(w, "Method Not Allowed", http.StatusMethodNotAllowed) // without an Allow header, as in etcd
		return false
	}
	text, err := q.readBody(w, r)
	var large *http.MaxBytesError
	switch {
	case errors.As(err, &large):
		http.Error(w, "request body too large", http.StatusRequestEntityTooLarge)
	case err != nil:
		http.Error(w, "error reading body", http.StatusBadRequest)
	case parse(text) != nil:
		http.Error(w, "error unmarshalling request", http.StatusBadRequest)
	default:
		return true
	}
	return false
}

func (q *queries) renew(w http.ResponseWriter, r *http.Request) {
	var query pb.LeaseKeepAliveRequest
	if !q.readLeaseRequest(w, r, func(b []byte) error { return proto.Unmarshal(b, &query) }) {
		return
	}
	ttl, err := q.Renew(r.Context(), lease.ID(query.ID))
	if err != nil {
		writeLeaseError(w, err, http.StatusBadRequest)
		return
	}
	writeLeaseResponse(w, &pb.LeaseKeepAliveResponse{ID: query.ID, TTL: ttl}, func(b []byte) []byte { return b })
}

func (q *queries) timeToLive(w http.ResponseWriter, r *http.Request) {
	var query pb.LeaseTimeToLiveRequest
	parse := func(b []byte) error {
		inner, err := unwrapLeaseMessage(b)
		if err != nil {
			return err
		}
		return proto.Unmarshal(inner, &query)
	}
	if !q.readLeaseRequest(w, r, parse) {
		return
	}
	response, err := q.TimeToLive(r.Context(), lease.ID(query.ID), query.Keys)
	if err != nil {
		writeLeaseError(w, err, http.StatusInternalServerError)
		return
	}
	if response.Header == nil {
		response.Header = &pb.ResponseHeader{} // etcd writes to the header, and would crash if it were missing
	}
	writeLeaseResponse(w, response, wrapLeaseMessage)
}

func writeLeaseError(w http.ResponseWriter, err error, other int) {
	switch {
	case errors.Is(err, lease.ErrNotFound):
		http.Error(w, textNoLease, http.StatusNotFound)
	case errors.Is(err, ErrBehind):
		http.Error(w, ErrBehind.Error(), http.StatusRequestTimeout)
	case errors.Is(err, ErrNotLeader):
		http.Error(w, ErrNotLeader.Error(), other)
	default:
		http.Error(w, err.Error(), other)
	}
}

func writeLeaseResponse(w http.ResponseWriter, response proto.Message, wrap func([]byte) []byte) {
	b, err := proto.Marshal(response)
	if err != nil {
		http.Error(w, err.Error(), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "application/protobuf")
	w.Write(wrap(b)) //nolint:errcheck // the requesting member has disconnected
}

// wrapLeaseMessage returns a message with b as field 1. The peer protocol's lease messages are the client API's
// messages wrapped in this way.
func wrapLeaseMessage(b []byte) []byte { return wire.AppendBytes(nil, 1, b) }

// unwrapLeaseMessage returns field 1 of a message. It concatenates repeated occurrences.
func unwrapLeaseMessage(b []byte) (inner []byte, err error) {
	r := wire.Read(b)
	for r.Next() {
		if r.IsBytes(1) {
			inner = append(inner, r.Bytes...)
		}
	}
	return inner, r.Err()
}

func (q *queries) versions(w http.ResponseWriter, r *http.Request) {
	if !requireMethod(w, r, http.MethodGet) {
		return
	}
	v := q.Versions()
	writeJSON(w, http.StatusOK, versionsJSON{v.Server, cmp.Or(v.Cluster, "not_decided"), cmp.Or(v.Storage, "unknown")})
}

// versionsJSON is Versions with etcd's JSON field names.
type versionsJSON struct {
	Server  string `json:"etcdserver"`
	Cluster string `json:"etcdcluster"`
	Storage string `json:"storage"`
}

func (q *queries) downgrade(w http.ResponseWriter, r *http.Request) {
	if !requireMethod(w, r, http.MethodGet) {
		return
	}
	q.self.setClusterHeader(w)
	enabled, err := q.Downgrade(r.Context())
	if err != nil {
		http.Error(w, fmt.Sprintf("failed linearized read: %v", err), http.StatusInternalServerError)
		return
	}
	w.Header().Set("Content-Type", "text/plain")
	io.WriteString(w, strconv.FormatBool(enabled)) //nolint:errcheck // the requesting member has disconnected
}
