package rolling

import (
	"context"
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/testkit"
)

// script is a cluster of the members a, b and c, reached through a. A member restarts two seconds
// after the request, unless it has to wait for something.
type script struct {
	members []Member
	backAt  map[uint64]time.Time
	broken  bool // no member comes back
	asked   []string
	lines   []string
}

func withScript(t *testing.T, test func(t *testing.T, s *script)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		s := &script{backAt: map[uint64]time.Time{}}
		for i, name := range []string{"a", "b", "c"} {
			s.members = append(s.members, Member{ID: uint64(i + 1), Name: name, Leader: i == 0, Process: "old", Supervised: true})
		}
		test(t, s)
	})
}

func (s *script) Members(context.Context) ([]Member, error) {
	all := slices.Clone(s.members)
	for id, at := range s.backAt {
		switch m := &all[id-1]; {
		case !s.broken && time.Now().After(at):
			m.Process, m.Pending = "new", false
		case id == 1:
			return nil, errors.New("connection refused")
		default:
			m.Process, m.Unavailable = "", "does not respond"
		}
	}
	return all, nil
}

func (s *script) Request(_ context.Context, id uint64, r Request) error {
	m := &s.members[id-1]
	m.Pending = !r.Cancel
	if r.Cancel {
		return nil
	}
	s.asked = append(s.asked, m.Name)
	if m.Wait.Reason == "" || r.SkipCheck && (m.Wait.Reason == ForCheck || m.Wait.Detail == "new peer connections") {
		s.backAt[id] = time.Now().Add(2 * time.Second)
	}
	return nil
}

func (s *script) run(ctx context.Context, skipCheck bool) error {
	return Restart(ctx, s, Options{Timeout: time.Minute, SkipCheck: skipCheck, Progress: func(line string) { s.lines = append(s.lines, line) }})
}

func (s *script) expect(t *testing.T, err error, asked string, parts ...string) {
	t.Helper()
	if (err == nil) != (len(parts) == 0) || strings.Join(s.asked, "") != asked {
		t.Fatalf("asked %q, want %q; error: %v", s.asked, asked, err)
	}
	if err != nil {
		testkit.Contains(t, err.Error(), parts...)
	}
}

func TestLeaderRestartsLast(t *testing.T) {
	withScript(t, func(t *testing.T, s *script) {
		s.expect(t, s.run(t.Context(), false), "bca")
		testkit.Contains(t, strings.Join(s.lines, "\n"), "[1/3] b: restarting", "[3/3] a: serving again after")
	})
}

func TestOrderFollowsALeaderChange(t *testing.T) {
	withScript(t, func(t *testing.T, s *script) {
		err := Restart(t.Context(), s, Options{Timeout: time.Minute, Progress: func(string) { s.members[0].Leader, s.members[2].Leader = false, true }})
		s.expect(t, err, "bac")
	})
}

func TestNothingIsRestartedUnlessAllMembersCanBe(t *testing.T) {
	withScript(t, func(t *testing.T, s *script) {
		s.members[0].Supervised = false
		s.members[1].Process = ""
		s.members[2].Process, s.members[2].Unavailable = "", "does not respond"
		s.expect(t, s.run(t.Context(), false), "", "a does not run as a systemd service", "b runs etcd", "c does not respond")
	})
}

func TestRestartStopsAtMemberThatDoesNotReturn(t *testing.T) {
	withScript(t, func(t *testing.T, s *script) {
		s.broken = true
		s.expect(t, s.run(t.Context(), false), "b", "b: timed out after 1m0s", "0 of 3 members")
	})
}

func TestRestartStopsAtFailedCheckUnlessSkipped(t *testing.T) {
	withScript(t, func(t *testing.T, s *script) {
		s.members[1].Wait = Wait{Reason: ForCheck, Output: "unknown option"}
		s.expect(t, s.run(t.Context(), false), "b", "unknown option")
		s.expect(t, s.run(t.Context(), true), "bbca")
	})
}

func TestInterruptCancelsOnlyItsOwnRequest(t *testing.T) {
	for _, byUpgrade := range []bool{false, true} {
		withScript(t, func(t *testing.T, s *script) {
			s.members[1].Wait, s.members[1].Pending = Wait{Reason: ForLock, Detail: "the restart lock"}, byUpgrade
			ctx, cancel := context.WithCancel(t.Context())
			time.AfterFunc(time.Second, cancel)
			if err := s.run(ctx, false); !errors.Is(err, context.Canceled) || s.members[1].Pending != byUpgrade {
				t.Errorf("pending: %t, want %t; %v", s.members[1].Pending, byUpgrade, err)
			}
			testkit.Contains(t, strings.Join(s.lines, "\n"), "b: waiting for the restart lock")
		})
	}
}

func TestSkipCheckReachesARestartThatIsAlreadyPending(t *testing.T) {
	withScript(t, func(t *testing.T, s *script) {
		s.members[1].Pending, s.members[1].Wait = true, Wait{Reason: ForQuorum, Detail: "new peer connections"}
		s.expect(t, s.run(t.Context(), true), "bca")
	})
}
