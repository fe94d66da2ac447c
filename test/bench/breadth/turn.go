package main

import (
	"bytes"
	"context"
	"fmt"
	"hash/maphash"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// A turn is one subject's run of a cell in one round. It is what a row's code works with.
//
// As in a test, a failure ends the turn at once: must and want panic, and try recovers. Methods such as at and direct
// return a copy that sends its requests elsewhere. The copies share the tally.
type turn struct {
	cell
	*tally
	ctx     context.Context
	bench   *bench
	subject *subject
	store   *store
	n       int        // operations
	round   int        // 0 for the warm-up
	rand    *rand.Rand // has the same seed for both subjects; not for concurrent use
	scratch string     // a prefix that no other turn of the subject uses
	dir     string     // for files; removed after the turn

	server *process // receives the requests; nil in an offline cell
	login  login
}

// A tally is what a turn has measured and has yet to check.
type tally struct {
	sample
	work        work         // for the floor
	children    atomic.Int64 // the CPU time of commands, in nanoseconds
	isTiming    atomic.Bool
	isProfiling bool   // Nothing is measured.
	onTiming    func() // is called just before the timing begins; may be nil
	perfPath    string // If it is set, timed commands are profiled into files whose names begin with it.
	commands    int    // profiled so far
	memory      *cellMemory

	mu     sync.Mutex // guards checks, work and memory
	checks []func()
}

// cellMemory is what the turns of a cell share.
type cellMemory struct {
	seed    maphash.Seed
	correct map[uint64]bool // the hashes of the large answers that have been checked, each with its request
	agreed  map[int]string  // by round; see agree
	used    map[string]bool // the RPCs and command lines that were timed
}

// A login is how requests authenticate. The zero value is anonymous.
type login struct{ name, token string }

type failure struct{ error }

func (t *turn) must(err error) {
	if err != nil {
		panic(failure{err})
	}
}

func (t *turn) want(holds bool, format string, args ...any) {
	if !holds {
		t.must(fmt.Errorf(format, args...))
	}
}

// try returns the failure of do.
func (t *turn) try(do func(*turn)) (err error) {
	defer func() {
		if r := recover(); r != nil {
			f, ok := r.(failure)
			if !ok {
				panic(r)
			}
			err = f.error
		}
	}()
	do(t)
	return nil
}

// parallel runs do in n goroutines. The first failure cancels the others.
func (t *turn) parallel(n int, do func(t *turn, i int)) {
	ctx, cancel := context.WithCancelCause(t.ctx)
	defer cancel(nil)
	other := *t
	other.ctx = ctx
	var group sync.WaitGroup
	for i := range n {
		group.Go(func() {
			if err := other.try(func(t *turn) { do(t, i) }); err != nil {
				cancel(err)
			}
		})
	}
	group.Wait()
	t.must(context.Cause(ctx))
}

// at returns the turn with another server.
func (t *turn) at(p *process) *turn {
	other := *t
	other.server = p
	return &other
}

// as returns the turn with another login.
func (t *turn) as(l login) *turn {
	other := *t
	other.login = l
	return &other
}

// direct returns the turn with plain gRPC to a member as its transport, for preparing and checking.
func (t *turn) direct() *turn {
	other := *t
	other.via = viaGRPC
	if d := t.subject.live; d != nil && (t.via == viaProxy || t.via == viaGateway) {
		other.server = d.target
	}
	return &other
}

// each times n operations, which the row's clients share.
func (t *turn) each(operation func(t *turn, i int)) {
	clients := max(t.clients, 1)
	t.timed(func() {
		t.parallel(clients, func(t *turn, client int) {
			for i := client; i < t.n; i += clients {
				operation(t, i)
			}
		})
	})
}

// timed measures do, and the background work that it causes. Then it runs the checks that do has deferred. A row calls
// it, or each, exactly once.
func (t *turn) timed(do func()) {
	index := t.raftIndex()
	if t.onTiming != nil {
		t.onTiming()
	}
	before := t.settle()
	t.isTiming.Store(true)
	began := time.Now()
	do()
	t.Elapsed = time.Since(began)
	t.isTiming.Store(false)
	t.ClientCPU = time.Duration(t.children.Load())
	t.CPU = t.settle() - before + t.ClientCPU
	if index > 0 {
		t.work.syncs += (t.raftIndex() - index) / max(t.clients, 1)
	}
	for _, check := range t.checks {
		check()
	}
	t.checks = nil
}

// raftIndex returns the index of the last entry, or 0 if no member is running.
func (t *turn) raftIndex() int {
	if t.server == nil || !t.server.Running() {
		return 0
	}
	return int(t.direct().as(t.subject.live.root).status().RaftIndex)
}

// later runs a check once the timing has ended.
func (t *turn) later(check func()) {
	if !t.isTiming.Load() {
		check()
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.checks = append(t.checks, check)
}

// record notes the use of an RPC or a command, and its work, if it is timed.
func (t *turn) record(what string, w work) {
	if t.isTiming.Load() {
		t.mu.Lock()
		defer t.mu.Unlock()
		t.memory.used[what] = true
		t.work.add(w)
	}
}

// agree fails the turn if the other subject has passed another value in this round.
func (t *turn) agree(value any) {
	text := fmt.Sprint(value)
	other, isSecond := t.memory.agreed[t.round]
	t.want(!isSecond || other == text, "the answer is %s, but that of the other server is %s", text, other)
	t.memory.agreed[t.round] = text
}

// send makes a call that must succeed. The row checks its effect.
func (t *turn) send(req proto.Message) answer {
	method := methodOf(req, false)
	a := transportOf(t.via).call(t, method, req)
	t.record(string(method.Name()), work{requests: 1, requestBytes: proto.Size(req), responses: 1, responseBytes: len(a.bytes)})
	return a
}

// call makes a call, and returns the response.
func call[R proto.Message](t *turn, req proto.Message) R { return decode[R](t, t.send(req)) }

// expect makes a call, and checks the response once the timing has ended. Decoding a large response takes longer than
// producing it, so one that has the same bytes as an earlier one to the same request is not decoded again.
func expect[R proto.Message](t *turn, req proto.Message, isCorrect func(R) bool) {
	a := t.send(req)
	t.later(func() {
		var hash uint64
		if len(a.bytes) > 1<<20 {
			hash = maphash.Bytes(t.memory.seed, a.bytes) ^ maphash.String(t.memory.seed, fmt.Sprint(req))
			if t.memory.correct[hash] {
				return
			}
		}
		resp := decode[R](t, a)
		t.want(isCorrect(resp), "wrong response to %T {%.200v}: {%.300v}", req, req, resp)
		t.memory.correct[hash] = true
	})
}

func decode[R proto.Message](t *turn, a answer) R {
	var zero R
	resp := zero.ProtoReflect().New().Interface()
	if err := a.decode(a.bytes, resp); err != nil {
		t.must(fmt.Errorf("decode %.300q: %w", a.bytes, err))
	}
	return resp.(R)
}

func (t *turn) status() *pb.StatusResponse { return call[*pb.StatusResponse](t, &pb.StatusRequest{}) }

func (t *turn) logIn(name string) login {
	t.record("Authenticate", work{passwords: 1})
	return login{name, call[*pb.AuthenticateResponse](t, &pb.AuthenticateRequest{Name: name, Password: password}).Token}
}

// count returns the number of keys with a prefix.
func (t *turn) count(prefix string) int {
	req := &pb.RangeRequest{Key: []byte(prefix), RangeEnd: prefixEnd(prefix), CountOnly: true}
	return int(call[*pb.RangeResponse](t.direct(), req).Count)
}

// wantCount checks the number of keys with a prefix.
func (t *turn) wantCount(prefix string, want int) {
	got := t.count(prefix)
	t.want(got == want, "%d keys begin with %s, want %d", got, prefix, want)
}

// contains checks, once the timing has ended, that a text has each of the parts.
func (t *turn) contains(text []byte, parts ...string) {
	t.later(func() {
		for _, part := range parts {
			t.want(bytes.Contains(text, []byte(part)), "%.500q lacks %q", text, part)
		}
	})
}

// occurs checks, once the timing has ended, how often a text has a part.
func (t *turn) occurs(text []byte, part string, want int) {
	t.later(func() {
		got := bytes.Count(text, []byte(part))
		t.want(got == want, "%q occurs %d times, want %d, in %.300q", part, got, want, text)
	})
}
