package health

import (
	"reflect"
	"slices"
	"testing"

	"kvd/internal/testkit"
)

func TestEveryRowIsComplete(t *testing.T) {
	rows := Table(Args{"members": "x"})
	for i, r := range rows {
		isDescribed := r.Origin == FromNotice || r.Text != "" && r.Meaning != ""
		if rows.index(r.Code) != i || r.Severity == "" || r.Check == "" || len(r.Remedy) == 0 || !isDescribed {
			t.Errorf("%+v", r)
		}
		if r.Origin == FromMember && r.Effect == BlocksWrites && r.Readiness == "" {
			t.Errorf("a member with %s stays ready", r.Code)
		}
	}
}

func fullReport() Report {
	return Report{
		Problems: Problems{
			New(WALHung, "duration", "3s"), New(PeerUnresolved, "hosts", "a, b"), New(VolumeUnused, "dir", "/bitnami/etcd/data"), New(Undersized),
		},
		Notices: []Notice{{AddressChange, Blocked, "a clone runs at 10.0.0.9: stop it"}},
		Spare:   true,
		Errors:  []string{"etcdserver: no leader"},
	}
}

func TestAReportSurvivesTheStatusResponse(t *testing.T) {
	sent := fullReport()
	sent.Problems[3] = Problem{Code: "of-a-later-version", Text: "news"}
	if got := Decode(testkit.Value(sent.Encode())(t), []string{"ignored"}); !reflect.DeepEqual(got, sent) {
		t.Errorf("got %+v", got)
	}
	if !IsRequested(Request()) || IsRequested(nil) {
		t.Error("the request is not recognized")
	}
}

func TestTheErrorsOfAStatusAreThoseOfThePreviousRelease(t *testing.T) {
	errors := []string{
		"etcdserver: no leader",
		"kvd: wal-hung: a write to the WAL has been hanging for 3s",
		"kvd: peer-unresolved: DNS lookups fail for a, b, so new peer connections fail",
		"kvd: volume-unused: the data is not in the volume for Bitnami's image, and is lost when the container is recreated; " +
			"save a snapshot of any data that you need, and set ETCD_DATA_DIR=/bitnami/etcd/data (KVD_DATA_DIR if the command is kvd)",
		"kvd notice: blocked: address-change: a clone runs at 10.0.0.9: stop it",
		"kvd role: spare",
		undersizedError,
	}
	want := fullReport()
	if got := want.StatusErrors(true, true); !slices.Equal(got, errors) {
		t.Errorf("kvctl 1.15.0 receives %q", got)
	}
	if got := want.StatusErrors(false, false); !slices.Equal(got, errors[:2]) {
		t.Errorf("etcd's clients receive %q", got)
	}
	want.Problems[0].Args = nil // Nothing needs them.
	if got := Decode(nil, errors); !reflect.DeepEqual(got, want) {
		t.Errorf("they are read as %+v", got)
	}
}
