package main

import (
	"strings"
	"testing"

	"kvd/internal/testkit/fakeetcd"
)

func TestRoleLimitsAreSetReplacedAndRemoved(t *testing.T) {
	endpoint := fakeetcd.Start(t, &fakeetcd.Member{}).Addr
	const role = "Role app\nKV Read:\nKV Write:\n"
	for _, step := range []struct{ line, out, errs string }{
		{"limit app keys=10 bytes=1KiB watches=3 --prefix a/", role + "Limits:\n\tkeys=10 below \"a/\"\n\tbytes=1024 below \"a/\"\n\twatches=3\n", "does not enforce them"},
		{"limit app keys=11 --prefix a/b/", "", `keys=11 below "a/b/" contradicts keys=10 below "a/"`},
		{"limit app keys=none", "", "has no such limit"},
		{"limit app key=1", "", "unknown limit \"key\""},
		{"limit app keys=-1", "", "whole number"},
		{"limit app bytes=1,5GB", "", "without separators"},
		{"limit app bytes=1.000", "", "without separators"},
		{"limit app bytes=-1", "", "whole number"},
		{"limit app keys=1,000", "", "without separators"},
		{"limit app writes-per-second=1.5", "", "whole number"},
		{"limit app keys=1 keys=2", "", "twice"},
		{"limit app connections=0", "", "would reject every request"},
		{"limit app leases=1 --prefix a/", "", "--prefix applies only to the keys and bytes limits"},
		{"limit root leases=1", "", "cannot be limited"},
		{"limit app keys=20 bytes=none watches=none --prefix a/", role + "Limits:\n\tkeys=20 below \"a/\"\n", ""},
		{"get app -w json", `{"perm":[{"permType":100,"key":"a3ZkLWxpbWl0OmtleXM9MjA6YS8="}],"limits":[{"kind":"keys","value":20,"prefix":"a/"}]}` + "\n", ""},
		{"limit app keys=none --prefix a/", role, ""},
	} {
		r := runWith(nil, "", strings.Fields("--endpoints "+endpoint+" role "+step.line))
		if r.out != step.out || !strings.Contains(r.errs, step.errs) || (r.code == 0) != (step.out != "") {
			t.Errorf("%s: %+v", step.line, r)
		}
	}
}
