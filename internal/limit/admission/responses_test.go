package admission

import "testing"

func TestNoResponseIsDroppedWithinTheLimit(t *testing.T) {
	budget := NewResponseBudget(ResponseLimits{Bytes: func() int64 { return 16 * mb }})
	b := budget.NewBacklog(Client{Close: func() {}})
	defer b.Set(0, false)
	b.Set(16*mb, false)
	if !b.Fits(mb, 16*mb) {
		t.Error("a response is dropped although the budget is not exceeded")
	}
	b.Set(17*mb, false)
	if b.Fits(MaxUncountedBytes+1, 17*mb) {
		t.Error("a counted response is queued although the budget is exceeded")
	}
	if !b.Fits(MaxUncountedBytes, 17*mb) {
		t.Error("an uncounted response is dropped")
	}
}

func TestBeyondTheLimitLargeResponsesRequireAFairShare(t *testing.T) {
	budget := NewResponseBudget(ResponseLimits{Bytes: func() int64 { return 16 * mb }})
	connect := func(a *Account) *Backlog {
		b := budget.NewBacklog(Client{Account: func() *Account { return a }, Close: func() {}})
		t.Cleanup(func() { b.Set(0, false) })
		return b
	}
	var greedy, other Account
	for range 100 { // one response on each of many connections
		if b := connect(&greedy); b.Fits(mb, 0) {
			b.Set(mb, false)
		}
	}
	if budget.Used() != 21*mb || greedy.Bytes() != 21*mb {
		t.Errorf("%d bytes wait, %d of them for their caller; want one response more than five quarters of the limit", budget.Used(), greedy.Bytes())
	}
	if !connect(&greedy).Fits(MaxUncountedBytes, 0) {
		t.Error("a small response is dropped")
	}
	if !connect(&other).Fits(mb, 0) {
		t.Error("another caller's response is dropped")
	}
}
