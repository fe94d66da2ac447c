package api

import (
	"cmp"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/limit/usage"
	"kvd/internal/state/auth"
)

// rejections counts the requests that role limits have rejected. Its size is bounded by the number
// of roles and prefixes that have limits.
type rejections struct {
	logger *slog.Logger

	mu      sync.Mutex
	byLimit map[limitSubject]*rejectionCount
}

// limitSubject identifies a limit regardless of its value.
type limitSubject struct {
	role   string
	kind   usage.Kind
	prefix string
}

type rejectionCount struct {
	count    int64
	loggedAt time.Time
}

// rejectionLogInterval is the minimum interval between log messages about the same limit.
const rejectionLogInterval = 10 * time.Minute

// countRejection counts err if it is a limitError, and returns it.
func (as *accounts) countRejection(a *account, err error) error {
	if e, ok := errors.AsType[*limitError](err); ok {
		a.rejected.Add(1)
		as.rejections.add(a.user, e)
	}
	return err
}

func (r *rejections) add(user string, e *limitError) {
	subject := limitSubject{e.role, e.limit.Kind, e.limit.Prefix}
	r.mu.Lock()
	if r.byLimit == nil {
		r.byLimit = map[limitSubject]*rejectionCount{}
	}
	c := cmp.Or(r.byLimit[subject], &rejectionCount{})
	r.byLimit[subject] = c
	c.count++
	count := c.count
	due := time.Since(c.loggedAt) >= rejectionLogInterval
	if due {
		c.loggedAt = time.Now()
	}
	r.mu.Unlock()
	if due {
		r.logger.Warn("rejecting requests that exceed a role limit",
			"role", truncate(e.role), "user", truncate(user), "rejected", count, "error", e.message)
	}
}

func (r *rejections) counts() map[limitSubject]int64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	counts := map[limitSubject]int64{}
	for subject, c := range r.byLimit {
		counts[subject] = c.count
	}
	return counts
}

// prune removes the counts of deleted roles.
func (r *rejections) prune(users *auth.View) {
	r.mu.Lock()
	defer r.mu.Unlock()
	maps.DeleteFunc(r.byLimit, func(subject limitSubject, _ *rejectionCount) bool {
		_, exists := users.Permissions(subject.role)
		return !exists
	})
}

// maxRejectionSeries is the maximum number of series that rejectionMetrics exports. Those with the
// highest counts are kept.
const maxRejectionSeries = 100

// rejectionMetrics exports the rejections by role and kind of limit.
type rejectionMetrics struct {
	rejections *rejections
	desc       *prometheus.Desc
}

func newRejectionMetrics(r *rejections) rejectionMetrics {
	desc := prometheus.NewDesc("kvd_role_limit_rejections_total", "Requests rejected by a role limit.", []string{"role", "limit"}, nil)
	return rejectionMetrics{r, desc}
}

// Describe implements prometheus.Collector.
func (m rejectionMetrics) Describe(to chan<- *prometheus.Desc) { to <- m.desc }

// Collect implements prometheus.Collector.
func (m rejectionMetrics) Collect(to chan<- prometheus.Metric) {
	sums := map[limitSubject]int64{}
	for subject, count := range m.rejections.counts() {
		subject.prefix = "" // The metrics endpoint is unauthenticated, so it must not reveal keys.
		sums[subject] += count
	}
	subjects := slices.SortedFunc(maps.Keys(sums), func(a, b limitSubject) int {
		return cmp.Or(cmp.Compare(sums[b], sums[a]), cmp.Compare(a.role, b.role), cmp.Compare(a.kind, b.kind))
	})
	for _, s := range subjects[:min(len(subjects), maxRejectionSeries)] {
		// Names that are not valid UTF-8 are skipped.
		if series, err := prometheus.NewConstMetric(m.desc, prometheus.CounterValue, float64(sums[s]), s.role, string(s.kind)); err == nil {
			to <- series
		}
	}
}

// usageReport returns the resource usage of each caller on this member, and the usage of each role
// limit.
func (p *proposer) usageReport() (usage.Report, error) {
	report := p.accounts.report(p.memberID)
	users := p.member.View().Users
	rejected := p.accounts.rejections.counts()
	busiest := p.accounts.busiestUsers(users)
	for _, role := range users.Roles() {
		permissions, _ := users.Permissions(role)
		limits := usage.LimitsIn(permissions)
		for _, l := range limits {
			subject := limitSubject{role, l.Kind, l.Prefix}
			u := busiest[subject]
			u.Role = role
			u.Limit = l
			u.Rejected = rejected[subject]
			if l.Kind.HasPrefix() {
				var err error
				u.Used, err = p.space.gauge(l).measure(p.member)
				if err != nil {
					return usage.Report{}, err
				}
			}
			report.Limits = append(report.Limits, u)
		}
		if !slices.ContainsFunc(limits, limitsHistory) {
			continue
		}
		if written, allowed, ok := p.history.usageOf(&p.core, role); ok {
			report.Limits = append(report.Limits, usage.LimitUsage{
				Role:     role,
				Limit:    usage.Limit{Kind: usage.History, Value: allowed},
				Used:     written,
				Rejected: rejected[limitSubject{role: role, kind: usage.History}],
			})
		}
	}
	return report, nil
}

// busiestUsers returns, for each per-user limit, the user with the highest usage and that usage.
func (as *accounts) busiestUsers(users *auth.View) map[limitSubject]usage.LimitUsage {
	busiest := map[limitSubject]usage.LimitUsage{}
	as.each(func(a *account) {
		for _, l := range users.LimitsOf(a.user) {
			subject := limitSubject{role: l.Role, kind: l.Kind}
			used := a.usageOf(l.Kind)
			if used > busiest[subject].Used {
				busiest[subject] = usage.LimitUsage{User: a.user, Used: used}
			}
		}
	})
	return busiest
}

// usageOf returns the account's usage for a kind of limit, or 0 if that kind is not tracked per
// user.
func (a *account) usageOf(kind usage.Kind) int64 {
	switch kind {
	case usage.Writes:
		return a.writes.Count(0, time.Now())
	case usage.Connections:
		return a.connections.Load()
	case usage.Watches:
		return a.watchers.Load()
	case usage.Leases:
		return a.leases.Load()
	default:
		return 0
	}
}
