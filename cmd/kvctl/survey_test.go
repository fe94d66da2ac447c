package main

import (
	"strings"
	"testing"
)

// A member that accepts connections but never responds must not hide the other members, or block
// later requests to them, such as the request for the leader's backup status.
func TestHungMemberDoesNotHideTheOthers(t *testing.T) {
	t.Parallel()
	a := newFakeWithPages(t)
	mute := listenOnLoopback(t) // accepts connections but never responds
	a.ends = []string{"http://" + a.addr, "http://" + mute.Addr().String()}
	var r result
	// The responsive member may need longer. The silent one always uses the whole limit.
	for _, limit := range retryTimeouts {
		r = runInProcess(t, exchange{}, []string{"status", "--endpoints", a.addr, "--command-timeout", limit})
		if r.code == 0 && strings.Contains(r.out, "n1 ") && strings.Contains(r.out, "no response") && strings.Contains(r.out, "up to date, file:///b") {
			return
		}
	}
	t.Errorf("exit %d:\n%s%s", r.code, r.out, r.errs)
}
