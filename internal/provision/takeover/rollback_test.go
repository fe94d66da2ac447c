package takeover

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"kvd/internal/base/etcdversion"
	"kvd/internal/cluster/procedure"
	"kvd/internal/config"
	"kvd/internal/state/member"
	"kvd/internal/testkit"
)

// servingMember returns the facts of a member that can be rolled back.
func servingMember(t *testing.T) rollbackFacts {
	t.Helper()
	settings := func() *config.Config { return testkit.Value(loadWithoutDropIns("quota-backend-bytes = 16000000"))(t) }
	return rollbackFacts{
		record: &record{EtcdSettings: []string{"env"}}, kvd: settings(), etcd: settings(), members: []member.Member{{ID: 1}, {ID: 2}},
		etcdVersion: "3.5.16", clusterVersion: member.ReleaseLine("3.5.0"), databaseBytes: 1e6,
	}
}

func TestRollbackRequiresThatEtcdCanRunTheMemberNow(t *testing.T) {
	type changes []func(*rollbackFacts)
	full := func(f *rollbackFacts) { f.databaseBytes = 15.9e6 }
	stopped := func(f *rollbackFacts) { f.method = withoutQuorum }
	finished := func(f *rollbackFacts) { f.clusterVersion = member.ReleaseLine("3.7.0") }
	listens := func(urls string) func(*rollbackFacts) {
		return func(f *rollbackFacts) { f.kvd.Listen.Peer = testkit.Value(config.ParseURLs(urls))(t) }
	}
	edited := func(path, from, to string) func(*rollbackFacts) {
		return func(f *rollbackFacts) { f.etcdFiles = []settingsFile{{path, from, to, from == ""}} }
	}
	raised := func(format, from string) func(*rollbackFacts) {
		return edited("env", fmt.Sprintf(format, from), fmt.Sprintf(format, "32000000"))
	}
	for i, c := range []struct {
		changes changes
		want    string
	}{
		{nil, ""},
		{changes{full}, "kvctl defrag"},
		{changes{full, stopped}, "kvd defrag"},
		{changes{stopped, func(f *rollbackFacts) { f.clusterBytes = 20e6 }}, "once this member has caught up"},
		{changes{full, edited("env", "A=1\n", "A=1\nETCD_QUOTA_BACKEND_BYTES=\"32000000\"\n")}, ""},
		{changes{full, edited("env", "# quota-backend-bytes: 0\na: 1", "quota-backend-bytes: -1\na: 1")}, ""},
		{changes{full, edited("env", "etcd --a", "etcd \\\n  --quota-backend-bytes 32000000 --a")}, ""},
		{changes{full, edited("env", `sh -c "etcd --quota-backend-bytes=16000000"`, `sh -c "etcd"`)}, ""},
		{changes{full, edited("new.conf", "", "[Service]\nEnvironment=ETCD_QUOTA_BACKEND_BYTES=32000000\n")}, ""},
		{changes{full, raised(`DAEMON_ARGS="--quota-backend-bytes=%s"`, "16000000")}, ""},
		{changes{full, raised(`Environment="A=1" "ETCD_QUOTA_BACKEND_BYTES=%s"`, "16000000")}, ""},
		{changes{full, raised("quota-backend-bytes: %s # bytes", "16000000")}, ""},
		{changes{full, raised(`{"a": 1, "quota-backend-bytes": %s}`, "16000000")}, ""},
		{changes{full, raised(`etcd --quota-backend-bytes="%s" --a`, "${QUOTA}")}, ""},
		{changes{full, raised("etcd --quota-backend-bytes %s --a", "$((16 * 1000000))")}, ""},
		{changes{full, edited("env", "A=1\n", "A=1\n# ETCD_QUOTA_BACKEND_BYTES=32000000\n")}, "etcd's quota"},
		{changes{edited("env", "etcd", "etcd --quota-backend-bytes=1000")}, "etcd's quota"},
		{changes{edited("env", "etcd", "etcd --quota-backend-bytes=32000000 --data-dir=/x")}, "has changed"},
		{changes{edited("new.conf", "", "[Service]\nEnvironment=ETCD_QUOTA_BACKEND_BYTES=0 ETCD_NAME=x\n")}, "was added"},
		{changes{listens("https://10.0.0.1:2380")}, "listens for peers"},
		{changes{listens("https://10.0.0.1:2380"), stopped}, ""},
		{changes{listens("http://0.0.0.0:2380,https://10.0.0.1:2480")}, ""},
		{changes{finished}, "raised to 3.7"},
		{changes{finished, func(f *rollbackFacts) { f.etcdVersion = "3.7.5" }}, ""},
	} {
		f := servingMember(t)
		for _, change := range c.changes {
			change(&f)
		}
		if _, err := decideRollback(f); (err == nil) != (c.want == "") || !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("case %d: got %v, want %q", i, err, c.want)
		}
	}
}

// slowOperator is a Console that approves after something else has happened.
type slowOperator func()

func (slowOperator) Printf(string, ...any) {}

func (meanwhile slowOperator) Confirm() error {
	meanwhile()
	return nil
}

// acts runs steps with another source of facts, and reports whether they would change the host.
func acts[Facts, Plan any](ctx context.Context, steps procedure.Steps[Facts, Plan], observe func() Facts) bool {
	errActed := errors.New("acted")
	steps.Observe = func(context.Context) (Facts, error) { return observe(), nil }
	steps.Act = func(context.Context, Plan) error { return errActed }
	return errors.Is(run(ctx, steps), errActed)
}

func TestRollbackActsOnlyOnWhatHoldsAfterThePrompt(t *testing.T) {
	random := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	for range 100 {
		f := servingMember(t)
		ctx, interrupt := context.WithCancel(t.Context())
		events := []struct {
			name             string
			forbids, matters bool // in any case, and if it happens during the prompt
			do               func()
		}{
			{"writes", false, false, func() { f.databaseBytes += 1e6 }},
			{"a full database", true, true, func() { f.databaseBytes += 16e6 }},
			{"--finish", true, true, func() { f.clusterVersion = member.ReleaseLine("3.7.0") }},
			{"a failed member", true, true, func() { f.problems = []error{errors.New("down")} }},
			{"an interrupt", true, true, interrupt},
			{"a stop", false, true, func() { f.method = withoutQuorum }},
			{"a replacement", false, true, func() { f.members = []member.Member{{ID: 1}, {ID: 3}} }},
			{"another snapshot", false, true, func() { f.snapshotTime = time.Unix(1, 0) }},
		}
		order := random.Perm(len(events))
		before, during := events[order[0]], events[order[1]]
		before.do()
		got := acts(ctx, command{Console: slowOperator(during.do)}.rollbackSteps(), func() rollbackFacts { return f })
		if want := !before.forbids && !during.matters; got != want {
			t.Errorf("with %s before the prompt and %s during it, the rollback acts: %t", before.name, during.name, got)
		}
		interrupt()
	}
}

func TestFinishRaisesOnlyToTheApprovedVersion(t *testing.T) {
	for later, want := range map[etcdversion.Change]error{
		{From: "3.5", To: "3.7"}: nil,
		{From: "3.7", To: "3.7"}: nil,
		{From: "3.5", To: "3.8"}: procedure.ErrChanged,
	} {
		change := etcdversion.Change{From: "3.5", To: "3.7"}
		isRaised := false
		c := command{Console: slowOperator(func() { change = later })}
		err := c.finishSteps(func(_ context.Context, dryRun bool) (etcdversion.Change, error) {
			isRaised = isRaised || !dryRun
			return change, nil
		}).Run(t.Context())
		if !errors.Is(err, want) || isRaised != (want == nil) {
			t.Errorf("%+v: %v; raised: %t", later, err, isRaised)
		}
	}
}

func TestARecentCheckOfTheCopyIsNotRepeated(t *testing.T) {
	p := &plan{} // It names no data that could be copied.
	if err := p.checkCopy(t.Context(), command{}, &plan{databaseBytes: 7, authEnabled: true}); err != nil || p.databaseBytes != 7 || !p.authEnabled {
		t.Errorf("%d bytes, authentication %t: %v", p.databaseBytes, p.authEnabled, err)
	}
}

func TestRollbackClearsCheckpointsUnlessOtherMembersWill(t *testing.T) {
	for _, c := range []struct {
		method  rollbackMethod
		members int
		want    bool
	}{{whileServing, 1, true}, {whileServing, 3, false}, {withoutQuorum, 3, true}, {fromSnapshot, 3, true}} {
		f := rollbackFacts{method: c.method, members: make([]member.Member, c.members)}
		if f.clearsCheckpoints() != c.want {
			t.Errorf("%+v: got the opposite", c)
		}
	}
}
