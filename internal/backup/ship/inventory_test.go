package ship

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"

	"kvd/internal/backup"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

func TestInventoryDistinguishesGapsFromExpiredObjects(t *testing.T) {
	dir, all := t.TempDir(), []backup.Generation{hourlyGeneration(1, 0, 24*4, 0, 24, 48, 80)}
	to := backuptest.DirTarget(t, dir)
	g := without(all, Retention{All: 1, Daily: 30}.expired(all, anyObject))[0]
	g.Segments = slices.DeleteFunc(g.Segments, func(p backup.Object) bool { return p.Time.Equal(hour(60)) || p.Time.Equal(hour(90)) })
	verification := backup.Object{Generation: g.Name, Kind: backup.KindVerification, First: 830, Last: 830, Time: hour(82)}
	writeEmptyObjects(t, backup.Archive{Target: to, Cluster: backuptest.ClusterID.String()}, slices.Concat(g.Snapshots, g.Segments, []backup.Object{verification})...)
	for _, added := range []backup.Object{ // These objects would close the last gap.
		{Generation: g.Name, Kind: backup.KindSnapshot, First: 970, Last: 970, Time: hour(200)},
		{Generation: g.Name, Kind: backup.KindSegment, First: 911, Last: 2000, Time: hour(200)},
	} {
		testkit.Must(t, os.WriteFile(backuptest.ObjectPath(dir, added), make([]byte, 1000), 0o600))
	}
	inventory := testkit.Value(backuptest.History(t, dir).Inventory(t.Context()))(t)
	var got strings.Builder
	for _, s := range inventory[0].Spans {
		fmt.Fprintf(&got, "%v-%v", s.From.Sub(hour(0)).Hours(), s.To.Sub(hour(0)).Hours())
		if !s.Verified.IsZero() {
			got.WriteString(" verified")
		}
		if s.Gap != nil {
			fmt.Fprintf(&got, " gap %d-%d until %v", s.Gap.First, s.Gap.Last, s.Gap.Until.Sub(hour(0)).Hours())
		}
		got.WriteString("; ")
	}
	if want := "0-0; 24-24; 48-59 gap 611-620 until 80; 80-89 verified gap 911-920 until 95; "; got.String() != want || inventory[0].Snapshots != 4 || inventory[0].Unreadable != 2 {
		t.Errorf("%s%d snapshots, %d unreadable; want %s", &got, inventory[0].Snapshots, inventory[0].Unreadable, want)
	}
}
