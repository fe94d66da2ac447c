package robust

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
)

const (
	gapLimit    = 5 * time.Second
	expiryLimit = abandonedTTL + 10*time.Second
	reportLimit = 15 * time.Second
	// affectedLimit is the percentage of the puts at a slow member that must succeed.
	// Those in flight during a leader change may time out.
	affectedLimit = 50

	// A time is worse than a control's if it exceeds twice that plus a tolerance. Election
	// timeouts are random, and each new leader restarts a lease's TTL.
	timeTolerance    = 2 * time.Second
	latencyTolerance = 100 * time.Millisecond
	// maxExtraDelay also limits the slowest request, because twice the servers' own timeout is as long as the fault.
	maxExtraDelay = 6 * time.Second
	// The same rule applies to counts of errors. An election loses the requests in flight, and chance
	// decides how many watches and leases use an affected member.
	requestTolerance = 20
	streamTolerance  = 8
)

// A cellResult is what clients of the healthy members saw during a fault. A duration of
// forever means that the event did not happen.
type cellResult struct {
	clientErrors // of the client that knows all endpoints

	// These are measured by patientClients, in timed cells.
	slowestRequest time.Duration
	lostSessions   int

	gap             time.Duration // the longest time without a successful put at one member
	latency         time.Duration // the median of the successful puts
	affectedPercent int           // the share of the puts at affected members that succeeded
	leaseSurvives   bool          // the renewed lease
	expiry          time.Duration // of the abandoned lease
	watchesDeliver  bool
	writesResume    bool     // each healthy member accepted a write after the last step
	targetElected   bool     // an affected member won an election
	violations      []string // of linearizability, and of the guarantees of watches and leases
	leaderChanges   int      // from the fault until the cluster had recovered
	reported        time.Duration
	reportedBy      string
	stalled         time.Duration // the longest that the test itself got no CPU
}

// medianResult returns the median of each measure, and the violations of all runs. Without runs, it returns nil.
func medianResult(runs []*cellResult) *cellResult {
	if len(runs) == 0 {
		return nil
	}
	inMost := func(holds func(*cellResult) bool) bool {
		return 2*len(slices.DeleteFunc(slices.Clone(runs), holds)) < len(runs)
	}
	median := &cellResult{
		clientErrors: clientErrors{
			failedRequests:  medianOf(runs, func(r *cellResult) int { return r.failedRequests }),
			canceledWatches: medianOf(runs, func(r *cellResult) int { return r.canceledWatches }),
			lostLeases:      medianOf(runs, func(r *cellResult) int { return r.lostLeases }),
		},
		slowestRequest:  medianOf(runs, func(r *cellResult) time.Duration { return r.slowestRequest }),
		lostSessions:    medianOf(runs, func(r *cellResult) int { return r.lostSessions }),
		stalled:         medianOf(runs, func(r *cellResult) time.Duration { return r.stalled }),
		writesResume:    inMost(func(r *cellResult) bool { return r.writesResume }),
		targetElected:   inMost(func(r *cellResult) bool { return r.targetElected }),
		gap:             medianOf(runs, func(r *cellResult) time.Duration { return r.gap }),
		latency:         medianOf(runs, func(r *cellResult) time.Duration { return r.latency }),
		affectedPercent: medianOf(runs, func(r *cellResult) int { return r.affectedPercent }),
		leaseSurvives:   inMost(func(r *cellResult) bool { return r.leaseSurvives }),
		expiry:          medianOf(runs, func(r *cellResult) time.Duration { return r.expiry }),
		watchesDeliver:  inMost(func(r *cellResult) bool { return r.watchesDeliver }),
		leaderChanges:   medianOf(runs, func(r *cellResult) int { return r.leaderChanges }),
		reported:        medianOf(runs, func(r *cellResult) time.Duration { return r.reported }),
	}
	for _, r := range runs {
		median.violations = append(median.violations, r.violations...)
	}
	return median
}

func medianOf[T cmp.Ordered](runs []*cellResult, measure func(*cellResult) T) T {
	var values []T
	for _, r := range runs {
		values = append(values, measure(r))
	}
	slices.Sort(values)
	return values[len(values)/2]
}

// failedChecks collects descriptions of the checks that failed.
type failedChecks []string

func (f *failedChecks) check(ok bool, format string, args ...any) {
	if !ok {
		*f = append(*f, fmt.Sprintf(format, args...))
	}
}

// missedLimits returns the expectations of a fault that a result misses.
func (r *cellResult) missedLimits(f matrixFault) failedChecks {
	missed := r.missedGuarantees(f)
	missed.check(f.report == reportNothing || r.reported <= reportLimit,
		"fault reported: %s, limit %s", inSeconds(r.reported), reportLimit)
	if f.expect.has(staysAvailable) {
		missed.check(r.gap <= gapLimit, "gap in writes: %s, limit %s", inSeconds(r.gap), gapLimit)
		missed.check(r.expiry <= expiryLimit, "abandoned lease expired: %s, limit %s", inSeconds(r.expiry), expiryLimit)
		missed.check(r.watchesDeliver, "watches fell behind by more than %s", gapLimit)
	}
	missed.check(!f.expect.has(targetServes) || r.affectedPercent >= affectedLimit,
		"%d %% of the puts at the slow member succeeded", r.affectedPercent)
	missed.check(!f.expect.has(writesResume) || r.writesResume, "writes did not resume at every healthy member")
	return missed
}

// missedGuarantees is the part of missedLimits that a busy machine can meet too, unless it stalls for an
// election timeout or for most of renewedTTL.
func (r *cellResult) missedGuarantees(f matrixFault) (missed failedChecks) {
	missed.check(!f.expect.has(staysAvailable) || r.leaseSurvives, "the renewed lease expired")
	missed.check(!f.expect.has(keepsLeader) || r.leaderChanges == 0, "%d needless leader changes", r.leaderChanges)
	missed.check(!f.expect.has(targetNotElected) || !r.targetElected, "an impaired member was elected")
	missed.check(!f.expect.has(noClientErrors) || r.clientErrors == clientErrors{},
		"the client with all endpoints had errors: %+v", r.clientErrors)
	return missed
}

// worseInPairs compares each run with each of a control's. It returns the measures for which the worse pairs outnumber the
// better ones by over a third of all pairs. Medians would not do: if a fault has two equally likely outcomes, the medians
// of one server differ half of the time.
func worseInPairs(runs, controlRuns []*cellResult, f matrixFault) (worse failedChecks) {
	byMeasure := func(these, those []*cellResult) map[string][]string {
		found := map[string][]string{}
		for _, r := range these {
			for _, other := range those {
				for _, description := range r.worseThan(other, f) {
					measure, _, _ := strings.Cut(description, ":")
					found[measure] = append(found[measure], description)
				}
			}
		}
		return found
	}
	pairs, better := len(runs)*len(controlRuns), byMeasure(controlRuns, runs)
	for measure, found := range byMeasure(runs, controlRuns) {
		worse.check(3*(len(found)-len(better[measure])) <= pairs, "in %d of %d pairs of runs, and better in %d; for example, %s",
			len(found), pairs, len(better[measure]), found[0])
	}
	return worse
}

// worseThan returns in what a result is worse than a control's. Any values follow a colon.
func (r *cellResult) worseThan(control *cellResult, f matrixFault) (worse failedChecks) {
	compare := func(what string, ours, theirs, tolerance time.Duration) {
		worse.check((ours-tolerance)/2 <= theirs, "%s: %s instead of %s", what, inSeconds(ours), inSeconds(theirs))
	}
	compare("gap in writes", r.gap, control.gap, timeTolerance)
	// That tolerance would hide the loss of a fast failover. Under packet faults, TCP's backoff causes such gaps too.
	if control.gap < election/2 && len(f.packetFaults()) == 0 {
		worse.check(r.gap-r.stalled < election, "writes waited for an election timeout: %s instead of %s", inSeconds(r.gap), inSeconds(control.gap))
	}
	if r.latency != forever { // Otherwise the gap says it all.
		compare("put latency", r.latency, control.latency, latencyTolerance)
	}
	worse.check(r.slowestRequest-control.slowestRequest <= min(control.slowestRequest+timeTolerance, maxExtraDelay),
		"slowest request: %s instead of %s", inSeconds(r.slowestRequest), inSeconds(control.slowestRequest))
	compare("abandoned lease still there after", min(r.expiry, faultDuration), control.expiry, timeTolerance)
	count := func(what string, ours, theirs, tolerance int) {
		worse.check(ours <= 2*theirs+tolerance, "%s: %d instead of %d", what, ours, theirs)
	}
	count("failed requests", r.failedRequests, control.failedRequests, requestTolerance)
	count("canceled watches", r.canceledWatches, control.canceledWatches, streamTolerance)
	staysUnavailable := !control.writesResume && control.latency == forever
	if !staysUnavailable { // Otherwise the control grants hardly any leases that it could lose.
		count("lost leases", r.lostLeases, control.lostLeases, streamTolerance)
	}
	if !f.losesSessions {
		worse.check(r.lostSessions <= control.lostSessions, "lost sessions: %d instead of %d", r.lostSessions, control.lostSessions)
	}
	if !f.losesRenewals || !staysUnavailable {
		worse.check(r.leaseSurvives || !control.leaseSurvives, "the renewed lease expired")
	}
	if control.latency != forever { // Without steady progress, chance decides what there is to deliver.
		worse.check(r.watchesDeliver || !control.watchesDeliver, "the watches fell behind")
	}
	if f.slow {
		worse.check(r.gap <= gapLimit || control.gap > gapLimit, "writes did not resume within %s", gapLimit)
		worse.check(r.affectedPercent >= affectedLimit || control.affectedPercent < affectedLimit, "most puts at the slow members failed")
	}
	return worse
}

func resultHeadings() []string {
	return []string{
		"write gap (s)", "median put (ms)", "puts at target (%)", "renewed lease", "abandoned lease (s)",
		"watches", "history", "leader changes", "reported (s)", "failed requests", "canceled watches", "lost leases",
		"slowest request (s)", "lost sessions",
	}
}

// columns returns the values for resultHeadings. A nil result is that of a cell that did not run.
func (r *cellResult) columns() []string {
	if r == nil {
		return strings.Fields(strings.Repeat("? ", len(resultHeadings())))
	}
	number := func(d, unit time.Duration, decimals int) string {
		if d == forever {
			return "-"
		}
		return fmt.Sprintf("%.*f", decimals, float64(d)/float64(unit))
	}
	okOr := func(ok bool, otherwise string) string {
		if ok {
			return "ok"
		}
		return otherwise
	}
	return []string{
		number(r.gap, time.Second, 1), number(r.latency, time.Millisecond, 0), fmt.Sprint(r.affectedPercent),
		okOr(r.leaseSurvives, "lost"), number(r.expiry, time.Second, 0), okOr(r.watchesDeliver, "late"),
		okOr(len(r.violations) == 0, "wrong"), fmt.Sprint(r.leaderChanges), number(r.reported, time.Second, 0),
		fmt.Sprint(r.failedRequests), fmt.Sprint(r.canceledWatches), fmt.Sprint(r.lostLeases),
		number(r.slowestRequest, time.Second, 1), fmt.Sprint(r.lostSessions),
	}
}

func (r *cellResult) String() string {
	parts := r.columns()
	for i, heading := range resultHeadings() {
		parts[i] = heading + " " + parts[i]
	}
	return fmt.Sprintf("%s %s; the test stalled for %s", strings.Join(parts, ", "), r.reportedBy, inSeconds(r.stalled))
}

func inSeconds(d time.Duration) string {
	if d == forever {
		return "never"
	}
	return d.Round(time.Millisecond).String()
}

// matrixTable returns the median of each cell's results as Markdown.
func matrixTable(results matrixResults) string {
	var text strings.Builder
	row := func(columns ...string) { fmt.Fprintf(&text, "| %s |\n", strings.Join(columns, " | ")) }
	text.WriteString("Each value is kvd / etcd / the previous kvd. A dash means that it did not happen during the fault.\n\n")
	headings := append([]string{"fault"}, resultHeadings()...)
	row(headings...)
	row(strings.Fields(strings.Repeat("--- ", len(headings)))...)
	for _, f := range matrixFaults() {
		cells := f.cells()
		if !slices.ContainsFunc(cells, func(c matrixCell) bool { return results[c.String()] != nil }) {
			continue
		}
		columns := medianResult(results[cells[0].String()]).columns()
		for _, control := range cells[1:] {
			for i, theirs := range medianResult(results[control.String()]).columns() {
				columns[i] += " / " + theirs
			}
		}
		row(append([]string{f.name}, columns...)...)
	}
	return text.String()
}

func TestMatrixChecksFindBadResults(t *testing.T) {
	good := cellResult{
		gap: time.Second, latency: time.Millisecond, affectedPercent: 100, expiry: abandonedTTL,
		leaseSurvives: true, watchesDeliver: true, writesResume: true,
	}
	const slow = staysAvailable | targetServes
	for name, test := range map[string]struct {
		change        func(*cellResult)
		expect        expectation
		missed, worse bool
	}{
		"nothing":                {func(*cellResult) {}, ^0, false, false},
		"gap in tolerance":       {func(r *cellResult) { r.gap = 4 * time.Second }, slow, false, false},
		"gap":                    {func(r *cellResult) { r.gap = 6 * time.Second }, slow, true, true},
		"gap without a limit":    {func(r *cellResult) { r.gap = 6 * time.Second }, 0, false, true},
		"no write at all":        {func(r *cellResult) { r.writesResume = false }, writesResume, true, false},
		"latency":                {func(r *cellResult) { r.latency = time.Second }, slow, false, true},
		"slow member's puts":     {func(r *cellResult) { r.affectedPercent = 10 }, slow, true, true},
		"renewed lease":          {func(r *cellResult) { r.leaseSurvives = false }, slow, true, true},
		"abandoned lease":        {func(r *cellResult) { r.expiry = forever }, slow, true, true},
		"watches":                {func(r *cellResult) { r.watchesDeliver = false }, slow, true, true},
		"needless new leader":    {func(r *cellResult) { r.leaderChanges = 1 }, keepsLeader, true, false},
		"impaired leader":        {func(r *cellResult) { r.targetElected = true }, targetNotElected, true, false},
		"not reported":           {func(r *cellResult) { r.reported = forever }, 0, true, false},
		"one failed request":     {func(r *cellResult) { r.failedRequests = 1 }, noClientErrors, true, false},
		"many failed requests":   {func(r *cellResult) { r.failedRequests = 21 }, 0, false, true},
		"many canceled watches":  {func(r *cellResult) { r.canceledWatches = 9 }, 0, false, true},
		"many lost leases":       {func(r *cellResult) { r.lostLeases = 9 }, 0, false, true},
		"a delayed request":      {func(r *cellResult) { r.slowestRequest = 3 * time.Second }, 0, false, true},
		"a lost session":         {func(r *cellResult) { r.lostSessions = 1 }, 0, false, true},
		"errors within a margin": {func(r *cellResult) { r.clientErrors = clientErrors{20, 8, 8} }, 0, false, false},
	} {
		r := good
		test.change(&r)
		f := matrixFault{expect: test.expect, report: reportWarning, slow: test.expect.has(targetServes)}
		missed, worse := r.missedLimits(f), r.worseThan(&good, f)
		if len(missed) > 0 != test.missed || len(worse) > 0 != test.worse {
			t.Errorf("%s: missed limits %q, worse than the control %q", name, missed, worse)
		}
	}
}

func TestMatrixFindsWhatTwiceTheControlWouldHide(t *testing.T) {
	for name, test := range map[string]struct{ control, ours cellResult }{
		"no fast failover":     {cellResult{gap: 2 * putInterval}, cellResult{gap: election + putInterval}},
		"a request that hangs": {cellResult{slowestRequest: 7 * time.Second}, cellResult{slowestRequest: faultDuration}},
	} {
		if worse := test.ours.worseThan(&test.control, matrixFault{}); len(worse) != 1 {
			t.Errorf("%s: worse than the control in %q, want one measure", name, worse)
		}
	}
}

func TestMatrixExcusesALostLeaseOnlyInAMarkedRowBesideAnUnavailableControl(t *testing.T) {
	unavailable := cellResult{leaseSurvives: true, latency: forever}
	for name, test := range map[string]struct {
		marked, excused bool
		ours, control   cellResult
	}{
		"the known fault":        {marked: true, control: unavailable, excused: true},
		"another row":            {control: unavailable},
		"a lost session":         {marked: true, ours: cellResult{lostSessions: 1}, control: unavailable},
		"a control that resumes": {marked: true, control: cellResult{leaseSurvives: true, latency: forever, writesResume: true}},
		"a control that writes":  {marked: true, control: cellResult{leaseSurvives: true, latency: time.Millisecond}},
	} {
		if worse := test.ours.worseThan(&test.control, matrixFault{losesRenewals: test.marked}); len(worse) == 0 != test.excused {
			t.Errorf("%s: worse than the control in %q", name, worse)
		}
	}
}

func TestMatrixRunsAreSummarizedByTheirMedians(t *testing.T) {
	got := medianResult([]*cellResult{
		{gap: 9 * time.Second, expiry: abandonedTTL, leaseSurvives: true, violations: []string{"stale read"}},
		{gap: time.Second, expiry: forever, leaseSurvives: true},
		{gap: 2 * time.Second, expiry: forever, watchesDeliver: true},
	})
	if got.gap != 2*time.Second || got.expiry != forever || !got.leaseSurvives || got.watchesDeliver || len(got.violations) != 1 {
		t.Errorf("the summary is %s", got)
	}
}

func TestMatrixDistinguishesARegressionFromChance(t *testing.T) {
	sample := func(slow int) (runs []*cellResult) {
		for i := range 29 {
			runs = append(runs, &cellResult{latency: time.Millisecond})
			if i < slow {
				runs[i].latency = time.Second
			}
		}
		return runs
	}
	for _, test := range []struct{ slow, controlSlow, want int }{{10, 0, 1}, {19, 8, 1}, {29, 15, 1}, {16, 13, 0}, {1, 0, 0}} {
		if worse := worseInPairs(sample(test.slow), sample(test.controlSlow), matrixFault{}); len(worse) != test.want {
			t.Errorf("%d slow runs against %d: worse %q, want %d measures", test.slow, test.controlSlow, worse, test.want)
		}
	}
}
