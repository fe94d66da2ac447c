package main

import (
	"strings"
	"testing"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/txnsyntax"
	"kvd/internal/testkit"
)

func TestDeletingARangeOrAllKeysNeedsRangeExceptAsEtcdctl(t *testing.T) {
	member, _ := newFakes(t)
	check := func(name, line string, wantSent bool) {
		t.Helper()
		words := testkit.Value(txnsyntax.SplitWords(line))(t)
		for input, args := range map[string][]string{"": words, "\n" + line + "\n\n\n": {"txn"}} {
			r := runWith([]string{"NAME=" + name, "KVCTL_ENDPOINTS=" + member.addr}, input, args)
			calls := member.takeCalls()
			isSent := r.code == 0 && r.errs == "" && len(calls) == 1 && strings.Contains(calls[0], "range_end")
			isRejected := r.code == cli.ExitBadArgs && strings.Contains(r.errs, "--range") && len(calls) == 0
			if isSent != wantSent || isRejected == wantSent {
				t.Errorf("%s %q <%q: %+v, with the calls %q", name, args, input, r, calls)
			}
		}
	}
	for _, line := range []string{"del a b", `del "" --prefix`, `del "" --from-key`} {
		check("kvctl", line, false)
		check("kvctl", line+" --range", true)
		check("etcdctl", line, true)
	}
	check("kvctl", "del a --prefix", true)
	check("kvctl", "del a --from-key", true)
}
