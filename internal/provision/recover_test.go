package provision

import (
	"slices"
	"testing"
	"time"

	"kvd/internal/member"
	"kvd/internal/peer"
)

func TestTheBestSurvivorHasTheNewestTermAndThenTheLongestLog(t *testing.T) {
	at := func(name string, cluster member.ClusterID, term, index uint64) sighting {
		return sighting{Member: member.Member{Name: name}, report: member.Report{Cluster: cluster}, standing: &peer.Standing{Log: peer.LogEnd{Term: term, Index: index}}}
	}
	old := sighting{Member: member.Member{Name: "old"}, report: member.Report{Cluster: 1, History: member.History{Applied: member.Position{Index: 101}}}}
	for _, c := range []struct {
		others sightings
		want   string // empty for this member, whose log ends at entry 100 of term 5
	}{
		{sightings{at("equal", 1, 5, 100), at("longer but stale", 1, 4, 200), at("foreign", 2, 9, 900), {err: errPortClosed}}, ""},
		{sightings{at("longer", 1, 5, 101)}, "longer"},
		{sightings{at("newer", 1, 6, 90), at("longer", 1, 5, 101)}, "newer"},
		{sightings{old}, "old"},
	} {
		if got, _ := c.others.best(1, peer.LogEnd{Term: 5, Index: 100}); got.Name != c.want {
			t.Errorf("of %v, the best is %q, want %q", c.others, got.Name, c.want)
		}
	}
}

func TestARestoredClusterGetsNewBackupTargetsAndJoiningHostsFollow(t *testing.T) {
	dir := "file://" + t.TempDir() + "/kvd"
	original := []string{dir, "s3://bucket/kvd/?region=r", "s3://bucket"}
	first := newBackupMove(original, time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)).to
	second := newBackupMove(first, time.Date(2027, 1, 2, 3, 4, 5, 0, time.UTC)).to
	want := []string{dir + "-restored-20270102T030405Z", "s3://bucket/kvd-restored-20270102T030405Z?region=r", "s3://bucket/restored-20270102T030405Z"}
	for _, got := range [][]string{second, movedTargets(original, second), movedTargets(first, second)} {
		if !slices.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
	if own := []string{"s3://elsewhere/kvd"}; !slices.Equal(movedTargets(own, second), own) {
		t.Error("an unrelated target has moved")
	}
}
