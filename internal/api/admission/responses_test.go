package admission

import "testing"

func TestBeyondTheLimitOnlyCallersWithinTheirSharesGetLargeAnswers(t *testing.T) {
	answers := NewResponseBudget(ResponseLimits{Bytes: func() int64 { return 16 * mb }})
	connect := func(a *Account) *Backlog {
		b := answers.NewBacklog(Client{Account: func() *Account { return a }, Close: func() {}})
		t.Cleanup(func() { b.Set(0, false) })
		return b
	}
	var greedy, other Account
	for range 100 { // one response on each of many connections
		if b := connect(&greedy); b.Fits(mb, 0) {
			b.Set(mb, false)
		}
	}
	if answers.Used() != 21*mb || greedy.Bytes() != 21*mb {
		t.Errorf("%d bytes wait, %d of them for their caller; want one answer more than five quarters of the limit", answers.Used(), greedy.Bytes())
	}
	if !connect(&greedy).Fits(MaxUncountedBytes, 0) {
		t.Error("a small answer is dropped")
	}
	if !connect(&other).Fits(mb, 0) {
		t.Error("another caller's answer is dropped")
	}
}
