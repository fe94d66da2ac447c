package api

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"kvd/internal/state"
	"kvd/internal/systemd"
	"kvd/internal/transport/rpc"
)

// messageAudit is the MESSAGE_ID of audit records in the journal.
const messageAudit = "6e9a3b0c51f14c0e9d2d1f7f0a5b7c40"

// audit logs a request if Options.Audit selects it.
func (m *method) audit(ctx context.Context, request any, err error) {
	if !m.audited(request, err) || m.repeatsPoll(ctx, request, err) {
		return
	}
	attrs := append([]slog.Attr{systemd.Message(messageAudit)}, m.logAttrs(ctx, request, err)...)
	if err != nil {
		attrs = append(attrs, slog.String("error", status.Convert(err).Message()))
	}
	record := slog.NewRecord(time.Now(), slog.LevelInfo, "audit", 0)
	record.AddAttrs(attrs...)
	// The handler is called directly, so that log-level does not apply. It counts the records that it loses.
	_ = m.dispatcher.logger.Handler().Handle(ctx, record)
}

// auditLogIsBehind reports whether new calls must wait, so that no audit record is lost. That includes
// reads, because any call is audited if it is denied.
func (d *dispatcher) auditLogIsBehind() bool {
	return d.o.Audit != AuditNone && d.auditLog != nil && d.auditLog.Congested()
}

func (call *unaryCall) awaitAuditLog() error {
	d := call.method.dispatcher
	if !d.auditLogIsBehind() {
		return nil
	}
	began := time.Now()
	err := d.auditLog.AwaitDrain(call)
	call.otherWait += time.Since(began)
	return toStatus(err)
}

func (m *method) audited(request any, err error) bool {
	switch m.dispatcher.o.Audit {
	case AuditAll:
		return !strings.HasPrefix(m.name, "/grpc.health.")
	case AuditWrites:
		code := status.Code(err)
		return code == codes.PermissionDenied || code == codes.Unauthenticated || !m.isReadOnly(request)
	default:
		return false
	}
}

// isReadOnly reports whether a request is read-only.
func (m *method) isReadOnly(request any) bool {
	if r, ok := request.(*pb.TxnRequest); ok {
		only, _ := isReadOnlyTxn(r)
		return only
	}
	if r, ok := request.(*pb.AlarmRequest); ok {
		return r.Action == pb.AlarmRequest_GET
	}
	return m.info.Routine
}

// logSlow logs a slow request with a breakdown of its latency.
func (m *method) logSlow(call *unaryCall, took time.Duration, reply any, err error) {
	rest := max(took-call.barrierWait-call.applyWait, 0)
	attrs := append(m.logAttrs(call, call.request, err),
		slog.Duration("took", took), slog.Duration("expected", m.dispatcher.o.SlowRequest),
		slog.Duration("read-index", call.barrierWait), slog.Duration("log", call.applyWait), slog.Duration("rest", rest),
		slog.Int("request-bytes", call.requestBytes), slog.Int("reply-bytes", bytesOf(reply)))
	m.dispatcher.metrics.slow.Inc()
	m.dispatcher.logger.LogAttrs(call, slog.LevelWarn, "slow request", attrs...)
}

// logAttrs returns the attributes that describe a request in the slow-request log and the audit
// log.
func (m *method) logAttrs(ctx context.Context, request any, err error) []slog.Attr {
	who, remote := callerName(ctx)
	all := []slog.Attr{
		slog.String("method", m.name), slog.String("user", who), slog.String("remote", remote),
	}
	branch := ""
	if call, ok := ctx.(*unaryCall); ok && m.name == rpc.Txn {
		branch = call.branch
	}
	if s := spans(request, branch); s != "" {
		all = append(all, slog.String("span", s))
	}
	all = append(all, slog.String("code", codeOf(err).String()))
	if branch != "" {
		all = append(all, slog.String("branch", branch))
	}
	return all
}

// recordBranch records which branch of a transaction has run. It stores the branch in the unaryCall
// that ctx carries, and does nothing if result is not a transaction's reply.
func recordBranch(ctx context.Context, result any) {
	txn, ok := result.(*state.TxnReply)
	if !ok {
		return
	}
	if call, ok := unaryCallOf(ctx); ok {
		call.branch = "else"
		if txn.Succeeded {
			call.branch = "then"
		}
	}
}

// callerName returns the caller's user name or certificate name, and its address.
func callerName(ctx context.Context) (who, remote string) {
	who = callerOf(ctx).name
	p := rpc.PeerOf(ctx)
	if state := p.TLS(); state != nil && who == "" && len(state.PeerCertificates) > 0 {
		who = "certificate " + strconv.Quote(state.PeerCertificates[0].Subject.CommonName)
	}
	return who, p.Address()
}

func bytesOf(reply any) int {
	switch r := reply.(type) {
	case *unaryCall:
		return r.size
	case *rpc.Message:
		return r.Data.Len()
	case proto.Message:
		return proto.Size(r)
	}
	return 0
}

const (
	maxSpans        = 8   // ranges logged per request
	maxSpanKeyBytes = 128 // bytes logged per key
)

// spans describes the keys, ranges and leases that a request refers to, in the request's order. It
// never includes values. If there are more than maxSpans, it keeps those with the lowest rankOf.
func spans(request any, branch string) string {
	type entry struct {
		position int
		text     string
	}
	var byRank [3][]entry
	total := 0
	eachSpan(request, func(s string) {
		if rank := rankOf(s, branch); len(byRank[rank]) < maxSpans {
			byRank[rank] = append(byRank[rank], entry{total, s})
		}
		total++
	})
	kept := slices.Concat(byRank[:]...)[:min(total, maxSpans)]
	slices.SortFunc(kept, func(a, b entry) int { return a.position - b.position })
	var all []string
	for _, e := range kept {
		all = append(all, e.text)
	}
	if total > maxSpans {
		all = append(all, fmt.Sprintf("and %d more", total-maxSpans))
	}
	return strings.Join(all, ", ")
}

// rankOf ranks a description from eachSpan: 0 for a write in the branch that has run, 1 for any other
// write of a transaction, and 2 for everything else.
func rankOf(description, branch string) int {
	own, operation, _ := strings.Cut(description, " ")
	switch {
	case !strings.HasPrefix(operation, "put ") && !strings.HasPrefix(operation, "delete "):
		return 2
	case own == branch:
		return 0
	}
	return 1
}

// eachSpan calls visit with a description of each object that a request refers to.
func eachSpan(request any, visit func(string)) {
	switch r := request.(type) {
	case *pb.RangeRequest:
		visit(span(r.Key, r.RangeEnd))
	case *pb.PutRequest:
		visit(span(r.Key, nil))
	case *pb.DeleteRangeRequest:
		visit(span(r.Key, r.RangeEnd))
	case *pb.TxnRequest:
		for _, c := range r.Compare {
			visit("if " + span(c.Key, c.RangeEnd))
		}
		eachOp("then ", r.Success, visit)
		eachOp("else ", r.Failure, visit)
	case *pb.WatchCreateRequest:
		visit(span(r.Key, r.RangeEnd))
	case *pb.CompactionRequest:
		visit(fmt.Sprintf("revision %d", r.Revision))
	case interface{ GetMemberID() uint64 }: // alarm requests, which are logged in full
		visit(fmt.Sprint(request))
	case interface{ GetID() int64 }: // lease requests
		visit(fmt.Sprintf("lease %x", r.GetID()))
	case interface{ GetID() uint64 }: // member requests
		visit(fmt.Sprintf("member %x", r.GetID()))
	case interface {
		GetUser() string
		GetRole() string
	}:
		visit(fmt.Sprintf("user %q, role %q", truncate(r.GetUser()), truncate(r.GetRole())))
	case interface{ GetName() string }: // user and role requests
		visit(strconv.Quote(truncate(r.GetName())))
	}
}

func eachOp(branch string, ops []*pb.RequestOp, visit func(string)) {
	for _, op := range ops {
		var inner any
		operation := ""
		switch o := op.GetRequest().(type) {
		case *pb.RequestOp_RequestRange:
			operation = "range "
			inner = o.RequestRange
		case *pb.RequestOp_RequestPut:
			operation, inner = "put ", o.RequestPut
		case *pb.RequestOp_RequestDeleteRange:
			operation = "delete "
			inner = o.RequestDeleteRange
		case *pb.RequestOp_RequestTxn:
			// A nested transaction is described without its enclosing branches. Otherwise the text
			// would grow quadratically with the depth.
			eachSpan(o.RequestTxn, visit)
			continue
		}
		eachSpan(inner, func(s string) { visit(branch + operation + s) })
	}
}

// span formats a key range: a single key, [from, to), or an open-ended range.
func span(key, end []byte) string {
	switch {
	case len(end) == 0:
		return quote(key)
	case len(end) == 1 && end[0] == 0:
		return "[" + quote(key) + ", …)"
	}
	return "[" + quote(key) + ", " + quote(end) + ")"
}

// truncate shortens a client-supplied name for logging.
func truncate(name string) string {
	if len(name) > maxSpanKeyBytes {
		return name[:maxSpanKeyBytes] + fmt.Sprintf("… (%d bytes)", len(name))
	}
	return name
}

func quote(key []byte) string {
	if len(key) > maxSpanKeyBytes {
		return strconv.Quote(string(key[:maxSpanKeyBytes])) + fmt.Sprintf("… (%d bytes)", len(key))
	}
	return strconv.Quote(string(key))
}

// PollKey is the metadata key that marks a status request as a poll, which the web UI repeats while
// a tab is open. Repetitions of a poll are not audited. Because any client can send the key, it is
// ignored on requests that read keys or change anything.
const PollKey = "kvd-poll"

const (
	pollGap  = time.Minute // a poll is audited again after a pause of this length
	maxPolls = 4096        // polls that are remembered; any others are audited every time
)

// A poll holds the content of an audit record, without the client's port.
type poll struct {
	method, user, host, span string
	code                     codes.Code
}

// recentPolls remembers what the web UI keeps reading. Like a watch, such a read is audited only when
// it begins. The member detects the repetition itself, so a browser cannot hide a read.
type recentPolls struct {
	mu       sync.Mutex
	lastSeen map[poll]time.Time
	swept    time.Time // when expired entries were last removed
}

// repeats records a poll, and reports whether it was also seen within pollGap before now.
func (r *recentPolls) repeats(p poll, now time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.lastSeen == nil {
		r.lastSeen = map[poll]time.Time{}
	}
	if now.Sub(r.swept) >= pollGap {
		maps.DeleteFunc(r.lastSeen, func(_ poll, at time.Time) bool { return now.Sub(at) >= pollGap })
		r.swept = now
	}
	last, seen := r.lastSeen[p]
	if seen || len(r.lastSeen) < maxPolls {
		r.lastSeen[p] = now
	}
	return seen && now.Sub(last) < pollGap
}

// repeatsPoll reports whether a request is a read by the web UI that has been audited already.
func (m *method) repeatsPoll(ctx context.Context, request any, err error) bool {
	if !m.isPoll(ctx, request) {
		return false
	}
	user, remote := callerName(ctx)
	if host, _, err := net.SplitHostPort(remote); err == nil {
		remote = host
	}
	return m.dispatcher.polls.repeats(poll{m.name, user, remote, spans(request, ""), status.Code(err)}, time.Now())
}

func (m *method) isPoll(ctx context.Context, request any) bool {
	switch m.name {
	case rpc.Status, rpc.MemberList, rpc.AuthStatus, rpc.Alarm:
		return m.isReadOnly(request) && len(rpc.Metadata(ctx, PollKey)) > 0
	}
	return m.fromUI && m.info.Routine
}
