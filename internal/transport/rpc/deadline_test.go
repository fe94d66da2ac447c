package rpc

import (
	"slices"
	"testing"
	"time"
)

func TestEachCallExpiresAtItsOwnDeadline(t *testing.T) {
	var d deadlines
	defer d.stop()
	start := time.Now()
	after := func(hours ...int) (calls []*call) {
		for _, n := range hours {
			c := &call{callContext: callContext{deadline: start.Add(time.Duration(n) * time.Hour)}}
			d.add(c)
			calls = append(calls, c)
		}
		return calls
	}
	calls := after(3, 1, 4, 2, 5)
	if want := calls[1].deadline; !d.due.Equal(want) {
		t.Errorf("the timer fires at %v, not at the first deadline, %v", d.due, want)
	}
	for range 2 {
		d.remove(calls[3])
	}
	if got := d.takeOverdue(start.Add(3 * time.Hour)); len(got) != 2 || !slices.Contains(got, calls[0]) || !slices.Contains(got, calls[1]) {
		t.Errorf("%d calls are overdue, expected the first two", len(got))
	}
	if want := calls[2].deadline; !d.due.Equal(want) {
		t.Errorf("the timer fires at %v next, not at %v", d.due, want)
	}
	d.remove(calls[2])
	d.remove(calls[4])
	if got := d.takeOverdue(start.Add(9 * time.Hour)); len(got) > 0 || d.first != nil || !d.due.IsZero() {
		t.Errorf("%d calls are overdue although all have ended; the timer is set to %v", len(got), d.due)
	}
}
