package mutation

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	// testsPerJob tests share one CPU, because most of them wait.
	testsPerJob = 8
	// otherPackageCPU is what a mutant may spend on the tests of each package besides its own.
	otherPackageCPU = 5 * time.Second
)

// Dependents returns the directories of packages whose tests use the safety-critical code and are cheap.
func Dependents() []string {
	return strings.Fields(`internal/bootstrap internal/bootstrap/offline internal/api internal/replica/maintenance
		internal/cluster/survey internal/cluster/replace internal/provision`)
}

// unitTests runs mutants against the unit tests that reach them.
type unitTests struct {
	*workspace
	suites []suite
	slots  semaphore

	mu     sync.Mutex
	broken []error // the tests that fail without a mutant
}

// A suite is the tests of one package.
type suite struct {
	dir     string
	imports []string                   // transitive
	tests   func() ([]unitTest, error) // cheapest first; the first call builds them and gets their baselines
}

type unitTest struct {
	binary   binary
	name     string
	baseline outcome
}

func (t unitTest) String() string {
	return strings.TrimPrefix(t.binary.dir, "internal/") + "." + t.name
}

func newUnitTests(ctx context.Context, w *workspace, dirs []string, jobs int) (*unitTests, error) {
	packages, err := listPackages(ctx, w.tree(), dirs, "-test", "-tags=invariants", "-json=ImportPath,Deps")
	if err != nil {
		return nil, err
	}
	u := &unitTests{workspace: w, slots: make(semaphore, jobs*testsPerJob)}
	for _, dir := range dirs {
		if p, hasTests := packages[modulePrefix+dir+".test"]; hasTests {
			tests := sync.OnceValues(func() ([]unitTest, error) { return u.prepare(ctx, dir) })
			// A package that is recompiled for a test is listed as "path [test]".
			u.suites = append(u.suites, suite{dir: dir, imports: strings.Fields(strings.Join(p.Deps, " ")), tests: tests})
		}
	}
	return u, nil
}

func (u *unitTests) prepare(ctx context.Context, dir string) ([]unitTest, error) {
	b, err := u.buildTests(ctx, dir)
	if err != nil {
		return nil, err
	}
	names, err := output(ctx, filepath.Join(u.tree(), dir), b.path, "-test.list=^(Test|Fuzz|Example)")
	if err != nil {
		return nil, err
	}
	var tests []unitTest
	err = forEach(ctx, strings.Fields(string(names)), cap(u.slots), func(ctx context.Context, name string) error {
		baseline, err := u.baseline(ctx, b, name)
		t := unitTest{binary: b, name: name, baseline: baseline}
		u.mu.Lock()
		defer u.mu.Unlock()
		if baseline.Failure == "" {
			tests = append(tests, t)
		} else {
			u.broken = append(u.broken, fmt.Errorf("%s was left out, because it fails without a mutant: %s", t, baseline.Failure))
		}
		return err
	})
	cost := func(t unitTest) time.Duration { return t.baseline.CPU + t.baseline.Wall/(10*testsPerJob) }
	slices.SortFunc(tests, func(a, b unitTest) int { return cmp.Compare(cost(a), cost(b)) })
	return tests, err
}

func (u *unitTests) baseline(ctx context.Context, b binary, name string) (o outcome, err error) {
	path := u.baselinePath(b, name)
	if cached, ok := loadBaseline(path); ok {
		return cached, nil
	}
	defer u.slots.acquire()()
	for range 2 { // A test may fail once on a busy host.
		o, err = u.runTest(ctx, b, noMutant, limits{cpu: 10 * time.Minute, wall: 10 * time.Minute}, name)
		if err == nil && o.Failure == "" {
			return o, saveBaseline(path, o)
		}
	}
	return o, err
}

// judge runs the tests of the mutant's package, and then those of the packages that import it.
func (u *unitTests) judge(ctx context.Context, m mutant) (verdict, error) {
	var suites []suite
	for _, s := range u.suites {
		if s.dir == m.dir() {
			suites = slices.Insert(suites, 0, s)
		} else if slices.Contains(s.imports, modulePrefix+m.dir()) {
			suites = append(suites, s)
		}
	}
	ran, reaching := 0, 0
	for _, s := range suites {
		tests, err := s.tests()
		if err != nil {
			return verdict{}, err
		}
		tests = slices.DeleteFunc(slices.Clone(tests), func(t unitTest) bool { return !t.baseline.reaches(m.number) })
		reaching += len(tests)
		if s.dir != m.dir() {
			tests = within(tests, otherPackageCPU)
		}
		ran += len(tests)
		if v, err := u.firstKill(ctx, m, tests); v.caught || err != nil {
			return v, err
		}
	}
	if reaching == 0 {
		return verdict{detail: "not reached"}, nil
	}
	return verdict{detail: fmt.Sprintf("survived %d of the %d tests that reach it", ran, reaching)}, nil
}

// within returns the tests that begin before the budget is spent.
func within(tests []unitTest, budget time.Duration) []unitTest {
	for i, t := range tests {
		if budget <= 0 {
			return tests[:i]
		}
		budget -= t.baseline.CPU
	}
	return tests
}

// killError stops the remaining tests of a mutant.
type killError struct{ test string }

func (e killError) Error() string { return "caught by " + e.test }

func (u *unitTests) firstKill(ctx context.Context, m mutant, tests []unitTest) (verdict, error) {
	try := func(ctx context.Context, t unitTest) error { return u.try(ctx, m, t) }
	// The first tests run one at a time, so that a mutant that makes every test hang takes only one slot.
	first := min(len(tests), 3)
	err := forEach(ctx, tests[:first], 1, try)
	if err == nil {
		err = forEach(ctx, tests[first:], testsPerJob/2, try)
	}
	if errors.As(err, new(killError)) {
		return verdict{caught: true, detail: err.Error()}, nil
	}
	return verdict{}, err
}

// try returns a killError if a test fails with the mutant, passes without it, and fails with it again.
func (u *unitTests) try(ctx context.Context, m mutant, t unitTest) error {
	defer u.slots.acquire()()
	l := limits{cpu: 5*time.Second + 10*t.baseline.CPU, wall: 30*time.Second + 10*t.baseline.Wall}
	first, err := u.runTest(ctx, t.binary, m.number, l, t.name)
	if err != nil || !first.blames(m.number) {
		return err
	}
	control, err := u.runTest(ctx, t.binary, noMutant, l, t.name)
	if err != nil || control.Failure != "" {
		return err
	}
	second, err := u.runTest(ctx, t.binary, m.number, l, t.name)
	if err != nil || !second.blames(m.number) {
		return err
	}
	if second.Failure == hang {
		return killError{t.String() + " (hang)"}
	}
	return killError{t.String()}
}
