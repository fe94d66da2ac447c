package compat

import (
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/state/watch/eager"
	"kvd/internal/testkit"
	"kvd/test/oracle"
)

const eagerProgressOff = "--feature-gates=WatchEagerProgress=false"

// A progressStream is an ordinary client's watch stream. Its first watcher has the key "a", and its second "b".
type progressStream struct {
	*watchStream
	t     *testing.T
	name  string
	asked int // the number of its requests
}

// openProgressStream creates one watcher for each value of progress_notify.
func openProgressStream(t *testing.T, m *oracle.Member, name string, progressNotify ...bool) *progressStream {
	t.Helper()
	s := &progressStream{watchStream: testkit.Value(newSide(t, m).open(nil))(t), t: t, name: name}
	for i, notify := range progressNotify {
		s.ask(oracle.Watch(&pb.WatchCreateRequest{Key: []byte{'a' + byte(i)}, ProgressNotify: notify}))
	}
	return s
}

// ask sends a request, and waits for the next message without events.
func (s *progressStream) ask(request *pb.WatchRequest) {
	s.t.Helper()
	s.mu.Lock()
	received := len(s.control)
	s.mu.Unlock()
	s.asked++
	testkit.Must(s.t, s.stream.Send(request))
	if !s.until(testkit.Timeout, func() bool { return len(s.control) > received }) {
		s.t.Fatalf("%s: no response to {%s}", s.name, text(request))
	}
}

func (s *progressStream) requestProgress() { s.ask(oracle.ProgressRequest()) }

// learns reports whether the stream is notified of a revision before its window must have passed.
func (s *progressStream) learns(revision int64) bool {
	return s.until(eager.Window, func() bool {
		last := s.control[len(s.control)-1]
		return last.WatchId == -1 && last.Header.Revision == revision
	})
}

// awaitEvent waits for an event of the key "a", and checks that no progress message has overtaken any.
func (s *progressStream) awaitEvent(revision int64) {
	s.t.Helper()
	arrived := s.until(testkit.Timeout, func() bool {
		events := s.events[0]
		return len(events) > 0 && lastRevision(events[len(events)-1]) >= revision
	})
	s.mu.Lock()
	defer s.mu.Unlock()
	if !arrived || s.overtaken != nil {
		s.t.Fatalf("%s: revision %d has arrived: %t; overtaken by progress: %v", s.name, revision, arrived, s.overtaken)
	}
}

// wantOnlyResponses writes an event, before which the stream must have received one message per request.
func (s *progressStream) wantOnlyResponses(kv clientv3.KV) {
	s.t.Helper()
	s.awaitEvent(mustPut(s.t, kv, "a", "").Header.Revision)
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.control) != s.asked || len(s.marked) > 0 {
		s.t.Fatalf("%s: %d requests, %d marked notifications, and these messages: %v", s.name, s.asked, len(s.marked), s.control)
	}
}

// wantNoNotifications requests progress and raises the revision several times.
func (s *progressStream) wantNoNotifications(kv clientv3.KV) {
	s.t.Helper()
	for range 10 {
		s.requestProgress()
		mustPut(s.t, kv, "unwatched", "")
		s.wantOnlyResponses(kv)
	}
}

// wantNotifications requires that the stream learns of several revisions after a single request. The window can pass
// on a busy machine, so it repeats the request, together with those of other streams.
func (s *progressStream) wantNotifications(kv clientv3.KV, otherRequests ...func()) {
	s.t.Helper()
	testkit.Eventually(s.t, s.name+" learns of later revisions", func() bool {
		s.requestProgress()
		for _, request := range otherRequests {
			request()
		}
		for range 2 { // All puts must fit into one window, also on a slow disk.
			watched := mustPut(s.t, kv, "a", "").Header.Revision
			if !s.learns(mustPut(s.t, kv, "unwatched", "").Header.Revision) {
				return false
			}
			s.awaitEvent(watched)
		}
		return true
	})
}

// forMemberAndProxy runs a test once with clients that connect to a member, and once to its proxy.
func forMemberAndProxy(t *testing.T, run func(t *testing.T, member, endpoint *oracle.Member)) {
	for _, name := range []string{"member", "proxy"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			member := oracle.Start(t, oracle.Kvd(t), oracle.Options{})
			endpoint := member
			if name == "proxy" {
				endpoint = proxyBefore(t, member, oracle.Options{Name: name})
			}
			run(t, member, endpoint)
		})
	}
}

// A round of notifications serves all streams of a process. The other streams would therefore have had theirs
// before the final event.
func TestEagerProgressReachesOnlyStreamsThatQualify(t *testing.T) {
	t.Parallel()
	forMemberAndProxy(t, func(t *testing.T, member, endpoint *oracle.Member) {
		kv := member.Client()
		one := openProgressStream(t, endpoint, "a stream with one watcher", true)
		two := openProgressStream(t, endpoint, "a stream with two watchers", true, true)
		silent := openProgressStream(t, endpoint, "a stream without a request", true)
		unflagged := openProgressStream(t, endpoint, "a stream without the flag", false)
		mixed := openProgressStream(t, endpoint, "a stream with one unflagged watcher", true, false)
		if endpoint != member {
			testkit.Eventually(t, "the streams share one upstream watch per key and flag", func() bool {
				return member.Metric(t, "etcd_debugging_mvcc_watcher_total") == 4
			})
		}
		one.wantNotifications(kv, unflagged.requestProgress, mixed.requestProgress)
		two.wantNotifications(kv, unflagged.requestProgress, mixed.requestProgress)
		for _, s := range []*progressStream{silent, unflagged, mixed} {
			s.wantOnlyResponses(kv)
		}
	})
}

func TestEagerProgressIsNotPrintedByInteractiveWatch(t *testing.T) {
	t.Parallel()
	forMemberAndProxy(t, func(t *testing.T, member, endpoint *oracle.Member) {
		cmd := keysShell{t, t.TempDir(), endpoint}.command(`exec "$KVCTL" watch -i`)
		output := new(testkit.Log)
		cmd.Stdout = output
		input := testkit.Value(cmd.StdinPipe())(t)
		testkit.Must(t, cmd.Start())
		t.Cleanup(func() { cmd.Wait() })
		fmt.Fprintln(input, "watch a --progress-notify")
		printed := func() int { return strings.Count(output.String(), "progress notify") }
		asked := 0
		kv := member.Client()
		openProgressStream(t, endpoint, "another client", true).wantNotifications(kv, func() {
			asked++
			fmt.Fprintln(input, "progress")
			testkit.Eventually(t, "kvctl prints the response", func() bool { return printed() >= asked })
		})
		mustPut(t, kv, "a", "final")
		testkit.Eventually(t, "kvctl prints the event", func() bool { return strings.Contains(output.String(), "final") })
		if printed() != asked {
			t.Errorf("after %d requests, kvctl has printed:\n%s", asked, output)
		}
	})
}

func TestEagerProgressIsNotSentByEtcdOrWithTheGateOff(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name                  string
		bin                   oracle.Binary
		memberArgs, proxyArgs []string
		isMemberEager         bool
	}{
		{name: "etcd", bin: oracle.Etcd(t)},
		{name: "off at the member", bin: oracle.Kvd(t), memberArgs: []string{eagerProgressOff}},
		{name: "off at the proxy", bin: oracle.Kvd(t), proxyArgs: []string{eagerProgressOff}, isMemberEager: true},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			member := oracle.Start(t, c.bin, oracle.Options{Args: c.memberArgs})
			proxy := proxyBefore(t, member, oracle.Options{Name: "proxy", Args: c.proxyArgs})
			kv := member.Client()
			if direct := openProgressStream(t, member, "the member's stream", true); c.isMemberEager {
				direct.wantNotifications(kv)
			} else {
				direct.wantNoNotifications(kv)
			}
			openProgressStream(t, proxy, "the proxy's stream", true, true).wantNoNotifications(kv)
		})
	}
}

func TestEagerProgressCoversWritesAtAnEtcdMember(t *testing.T) {
	t.Parallel()
	const etcd, kvd = 0, 1
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Etcd(t), oracle.Kvd(t)}, oracle.ClusterOptions{
		Args: []string{"--election-timeout=5000"}, // An election would fail a write.
	})
	kv := c.Client(t, etcd)
	for _, leader := range []int{etcd, kvd} {
		c.MoveLeader(leader)
		openProgressStream(t, c.Members[kvd], "kvd's stream", true).wantNotifications(kv)
		openProgressStream(t, c.Members[etcd], "etcd's stream", true).wantNoNotifications(kv)
	}
}
