package api

import (
	"slices"
	"testing"

	"kvd/internal/testkit"
)

// test/testdata/formats/README.md says how the file was made.
func TestFirstRoleHistoryIsRead(t *testing.T) {
	u := serveUsers(t, Options{})
	for u.member.View().Keys.Revision() < 5 {
		testkit.Must(t, u.put(u.root, "a", 1))
	}
	var h historyLimits
	testkit.Must(t, h.load(&core{member: u.member}, "testdata/2.0.0-dev/role-history.json"))
	// The second batch has revision 6 in the file, which this database has not reached.
	want := []writeBatch{{5, footprint{70, 24}}, {5, footprint{71, 24}}}
	if got := h.byRole["app"]; !slices.Equal(got.batches, want) || got.total != (footprint{141, 48}) {
		t.Errorf("got %+v, want the batches %v", got, want)
	}
}
