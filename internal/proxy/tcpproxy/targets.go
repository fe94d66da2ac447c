package tcpproxy

import (
	"fmt"
	"math/rand/v2"
	"net"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// target is an endpoint and the data from its SRV record. All fields except active are immutable.
type target struct {
	host      string
	port      uint16
	verify    bool   // verify its certificate before forwarding clients to it
	otherName string // an alternative name to accept in its certificate, or ""
	priority  uint16 // lower values are preferred
	weight    uint16 // its relative share among targets of the same priority
	active    bool   // the last attempt to reach it succeeded; guarded by targets.mu
}

func (t *target) address() string { return net.JoinHostPort(t.host, strconv.Itoa(int(t.port))) }

// splitAddress splits host:port.
func splitAddress(text string) (host string, port uint16, err error) {
	host, digits, err := net.SplitHostPort(text)
	if err != nil {
		return "", 0, fmt.Errorf("%q is not host:port: %w", text, err)
	}
	n, err := strconv.ParseUint(digits, 10, 16)
	if err != nil {
		return "", 0, fmt.Errorf("%q is not host:port: the port must be a number from 0 to 65535", text)
	}
	return host, uint16(n), nil
}

// parseTarget parses an endpoint, which is either host:port or a member's URL.
func parseTarget(text string) (*target, error) {
	t := &target{}
	address := text
	if strings.Contains(text, "://") {
		u, err := url.Parse(text)
		if err != nil {
			return nil, fmt.Errorf("endpoint %q: %w", text, err)
		}
		if u.Scheme != "http" && u.Scheme != "https" || u.Host == "" {
			return nil, fmt.Errorf("endpoint %q: must have the form host:port, http://host:port or https://host:port", text)
		}
		address = u.Host
	}
	var err error
	t.host, t.port, err = splitAddress(address)
	if err != nil {
		return nil, fmt.Errorf("endpoint %w", err)
	}
	if t.host == "" || t.port == 0 {
		return nil, fmt.Errorf("endpoint %q must have both a host and a port", text)
	}
	return t, nil
}

// targets is the set of endpoints. It is safe for concurrent use.
type targets struct {
	mu       sync.Mutex
	all      []*target
	nextZero int
}

// replace sets the endpoints. An endpoint that was already known keeps its active flag.
func (ts *targets) replace(found []*target) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	for _, t := range found {
		for _, old := range ts.all {
			if old.address() == t.address() {
				t.active = old.active
			}
		}
	}
	ts.all = found
}

// setActive records whether an endpoint is active, and reports whether that has changed.
func (ts *targets) setActive(t *target, active bool) (changed bool) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	changed = t.active != active
	t.active = active
	return changed
}

// pick chooses an endpoint that the caller has not tried yet, or returns nil if none is left. It
// considers inactive endpoints only if no active one is left. Among the endpoints with the best
// priority, it chooses by weight.
func (ts *targets) pick(tried []*target) *target {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	for _, includeInactive := range []bool{false, true} {
		var best []*target
		for _, t := range ts.all {
			switch {
			case !t.active && !includeInactive || slices.Contains(tried, t):
			case len(best) > 0 && t.priority > best[0].priority:
			case len(best) > 0 && t.priority == best[0].priority:
				best = append(best, t)
			default:
				best = []*target{t}
			}
		}
		if len(best) > 0 {
			return ts.chooseByWeightLocked(best)
		}
	}
	return nil
}

// zeroWeightPercent is the percentage of connections that go to endpoints of weight 0 when weighted
// endpoints also exist. It is the same as in etcd.
const zeroWeightPercent = 1

// chooseByWeightLocked chooses one of several endpoints with the same priority.
func (ts *targets) chooseByWeightLocked(best []*target) *target {
	var weighted, unweighted []*target
	sum := 0
	for _, t := range best {
		if t.weight == 0 {
			unweighted = append(unweighted, t)
			continue
		}
		weighted = append(weighted, t)
		sum += int(t.weight)
	}
	if len(weighted) == 0 || len(unweighted) > 0 && rand.IntN(100) < zeroWeightPercent {
		ts.nextZero++
		return unweighted[ts.nextZero%len(unweighted)]
	}
	at := rand.IntN(sum)
	for _, t := range weighted {
		at -= int(t.weight)
		if at < 0 {
			return t
		}
	}
	panic("tcpproxy: the weighted choice selected no endpoint")
}

// counts returns the number of active endpoints and the total number.
func (ts *targets) counts() (active, all int) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	for _, t := range ts.all {
		if t.active {
			active++
		}
	}
	return active, len(ts.all)
}

// isActive reports whether an endpoint is active.
func (ts *targets) isActive(t *target) bool {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	return t.active
}

// toCheck returns the endpoints to check at the next interval.
func (ts *targets) toCheck() []*target {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(ts.all), func(t *target) bool { return t.active && !t.verify })
}

func (ts *targets) names() []string {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	var all []string
	for _, t := range ts.all {
		all = append(all, t.address())
	}
	return all
}
