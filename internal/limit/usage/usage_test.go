package usage

import (
	"reflect"
	"strings"
	"testing"
)

func TestLimitsRoundTripThroughPermissions(t *testing.T) {
	for key, want := range map[string]Limit{
		"kvd-limit:keys=1000:/a:b=c/":     {Keys, 1000, "/a:b=c/"},
		"kvd-limit:bytes=0:":              {Bytes, 0, ""},
		"kvd-limit:writes-per-second=50:": {Writes, 50, ""},
	} {
		if got, ok := Parse(PermissionType, []byte(key)); !ok || got != want || want.Key() != key {
			t.Errorf("%s is read as %v, %t; %v is stored as %s", key, got, ok, want, want.Key())
		}
		if _, ok := Parse(0, []byte(key)); ok {
			t.Errorf("a permission to read %s is taken for a limit", key)
		}
	}
	for _, key := range []string{
		"", "keys=1:", "kvd-limit:keys=1", "kvd-limit:keys=01:", "kvd-limit:keys=-1:", "kvd-limit:keys=x:",
		"kvd-limit:future=1:", "kvd-limit:leases=1:/a", "kvd-limit:writes-per-second=0:",
	} {
		if got, ok := Parse(PermissionType, []byte(key)); ok {
			t.Errorf("%q is read as %v", key, got)
		}
	}
}

func TestContradictoryLimitsAreRejected(t *testing.T) {
	for _, c := range []struct {
		limits []Limit
		want   string
	}{
		{[]Limit{{Keys, 10, "a/"}, {Keys, 10, "a/b/"}, {Keys, 99, "c/"}, {Bytes, 40, "a/"}, {Watches, 0, ""}}, ""},
		{[]Limit{{Keys, 10, "a/"}, {Keys, 11, "a/b/"}}, `keys=11 below "a/b/" contradicts keys=10 below "a/"`},
		{[]Limit{{Bytes, 11, "a/"}, {Bytes, 10, ""}}, `bytes=11 below "a/" contradicts bytes=10,`},
		{[]Limit{{Keys, 10, "a/"}, {Bytes, 19, "a/"}}, "the names of that many keys already exceed the byte limit"},
		{[]Limit{{Connections, 0, ""}}, "would reject every request"},
		{[]Limit{{Leases, 1, "a/"}}, "cannot have a prefix"},
	} {
		if err := Check(c.limits); (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%v: %v, want %q", c.limits, err, c.want)
		}
	}
}

func TestReportsAreSubtractedAndSummed(t *testing.T) {
	earlier := Report{Seconds: 10, Callers: []Caller{{User: "a", Calls: 5, SentBytes: 50, Watches: 9}, {User: "gone", Calls: 1}, {Host: "a", Calls: 70}}}
	later := Report{Seconds: 12, Callers: []Caller{{User: "a", Calls: 7, SentBytes: 60, Watches: 1}, {User: "gone", Calls: 1}, {Host: "a", Calls: 3, BusySeconds: 1}}}
	since := later.Since(earlier)
	if want := (Report{Seconds: 2, Callers: []Caller{{Host: "a", Calls: 3, BusySeconds: 1}, {User: "a", Calls: 2, SentBytes: 10, Watches: 1}}}); !reflect.DeepEqual(since, want) {
		t.Errorf("got %+v, want %+v", since, want)
	}
	if got := earlier.Since(later); !reflect.DeepEqual(got, earlier) {
		t.Errorf("after a restart: %+v", got)
	}
	if got, want := Sum([]Report{since, since}), []Caller{{Host: "a", Calls: 6, BusySeconds: 2}, {User: "a", Calls: 4, SentBytes: 20, Watches: 2}}; !reflect.DeepEqual(got, want) {
		t.Errorf("the sum is %+v, want %+v", got, want)
	}
}
