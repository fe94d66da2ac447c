package main

import (
	"strings"
	"testing"

	"kvd/cmd/internal/cli"
)

func TestAPartlyReadTransactionIsNotSent(t *testing.T) {
	member, _ := newFakes(t)
	for script, want := range map[string]string{
		"\nput a 1\n\n\n\nput b 2\n\n\n":             `"put b 2" follows the third section`,
		"\nput a 1\n\n\nput b 2":                     `"put b 2" follows the third section`,
		"\nput c \"cut\n\n\n":                        "unterminated quote",
		"\n\nput c 'cut":                             "unterminated quote",
		`val("a") = "1" val("b") = "2"` + "\n\n\n\n": "one comparison per line",
		`val("a") = "1"` + "\n":                      "ends before the third section",
		"\n":                                         "ends before the third section",
		"\nput a 1\n":                                "ends before the third section",
		"\nput a 1":                                  "ends before the third section",
	} {
		for _, args := range [][]string{{"txn"}, {"txn", "-i"}} {
			r := runWith([]string{"KVCTL_ENDPOINTS=" + member.addr}, script, args)
			if calls := member.takeCalls(); r.code != cli.ExitInvalidInput || !strings.Contains(r.errs, want) || len(calls) > 0 {
				t.Errorf("%q <%q: %+v, with the calls %q", args, script, r, calls)
			}
		}
	}
}

func TestTheEndOfInputClosesTheLastSection(t *testing.T) {
	member, _ := newFakes(t)
	send := func(script string) string {
		t.Helper()
		if r := runWith([]string{"KVCTL_ENDPOINTS=" + member.addr}, script, []string{"txn"}); r.code != 0 {
			t.Errorf("%q: %+v", script, r)
		}
		return strings.Join(member.takeCalls(), "\n")
	}
	for script, complete := range map[string]string{
		"\nput a 1\n\n":                    "\nput a 1\n\n\n",
		"\nput a 1\n\nget b\n":             "\nput a 1\n\nget b\n\n",
		"\nput a 1\n\nget b":               "\nput a 1\n\nget b\n\n",
		"\r\nput a 1\r\n\r\n\r\n \r\n\t\n": "\nput a 1\n\n\n",
	} {
		if got, want := send(script), send(complete); got != want {
			t.Errorf("%q sends %s, want %s", script, got, want)
		}
	}
}
