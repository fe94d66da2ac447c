package replica

import (
	"context"
	"errors"
	"fmt"
	"testing"

	"kvd/internal/state"
	"kvd/internal/testkit"
)

// listener is a Proposer that forwards its responses to a channel.
type listener struct {
	answers chan outcome // has capacity two, to detect a second response
	flushed chan struct{}
}

func newListener() *listener { return &listener{make(chan outcome, 2), make(chan struct{}, 2)} }

func (l *listener) Answer(reply any, err error) { l.answers <- outcome{reply, err} }
func (l *listener) Flush()                      { l.flushed <- struct{}{} }
func (l *listener) FlushNow() (wrote bool)      { l.Flush(); return true }

// wait returns the response once it has been flushed.
func (l *listener) wait(t *testing.T) outcome {
	t.Helper()
	<-l.flushed
	if len(l.answers) != 1 || len(l.flushed) != 0 {
		t.Errorf("%d replies, flushed %d times more", len(l.answers), len(l.flushed))
	}
	return <-l.answers
}

func TestStartedProposalsReceiveTheirReplies(t *testing.T) {
	r := newTestMember(t).start(t)
	started := map[string]*listener{}
	for i := range 50 {
		key := fmt.Sprint("k", i)
		started[key] = newListener()
		testkit.Must(t, r.Start(t.Context(), &Proposal{}, putRequest(key, key), nil, started[key]))
	}
	for key, l := range started {
		a := l.wait(t)
		put, ok := a.reply.(*state.PutReply)
		if a.err != nil || !ok {
			t.Fatalf("%s: reply %v, error %v", key, a.reply, a.err)
		}
		if v, _ := r.get(key); v != key || put.Revision < 2 {
			t.Errorf("%s is %q after its reply, at revision %d", key, v, put.Revision)
		}
	}
}

func TestStartedProposalCanBeCanceled(t *testing.T) {
	r := newTestMember(t).start(t)
	r.mustPut("k", "v")
	begun, goOn := make(chan struct{}), make(chan struct{})
	testkit.Must(t, r.inbox.queueCall(func(*loop) { close(begun); <-goOn }))
	<-begun // Nothing is proposed from here on.
	var p Proposal
	l, reason := newListener(), errors.New("the client has gone")
	testkit.Must(t, r.Start(t.Context(), &p, putRequest("k", "w"), nil, l))
	p.Cancel(reason)
	p.Cancel(errors.New("again"))
	if a := l.wait(t); !errors.Is(a.err, reason) {
		t.Errorf("the reply is %v", a)
	}
	close(goOn)
	r.mustPut("l", "v") // Whatever happens to the first command, it gets no second response.
	if len(l.answers) > 0 {
		t.Errorf("a second reply: %v", <-l.answers)
	}
}

func TestRejectedStartDeliversNoReply(t *testing.T) {
	r := newTestMember(t).start(t)
	r.mustPut("k", "v")
	gone, cancel := context.WithCancel(t.Context())
	cancel()
	l := newListener()
	if err := r.Start(gone, &Proposal{}, putRequest("k", "w"), nil, l); !errors.Is(err, context.Canceled) {
		t.Errorf("started for a client that has gone: %v", err)
	}
	r.close()
	if err := r.Start(t.Context(), &Proposal{}, putRequest("k", "w"), nil, l); !errors.Is(err, ErrStopped) {
		t.Errorf("started by a member that has stopped: %v", err)
	}
	if len(l.answers) > 0 {
		t.Errorf("a reply after an error: %v", <-l.answers)
	}
}
