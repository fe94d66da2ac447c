package provision

import (
	"os"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/backup/ship"
	"kvd/internal/replica/peer"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
	"kvd/internal/testkit/backuptest/shiptest"
)

// In each case, the cluster is idle, and the local member has every entry of the backup.
func TestARecoveryWaitsForTheUploadOfAnIdleLeader(t *testing.T) {
	for name, c := range map[string]struct {
		members    int
		stoppedFor time.Duration // 0 if the leader still runs
		clockAhead time.Duration // of an earlier leader
		isGrowing  bool
		waits      bool
	}{
		"the leader runs":                                  {members: 3, isGrowing: true, waits: true},
		"the leader has just stopped":                      {members: 3, stoppedFor: time.Second, waits: true},
		"the leader stopped long ago":                      {members: 3, stoppedFor: backupQuiet},
		"there is no other member":                         {members: 1, stoppedFor: time.Second},
		"the leader runs, after one whose clock was ahead": {members: 3, clockAhead: time.Hour, isGrowing: true, waits: true},
		"a leader whose clock was ahead has stopped":       {members: 3, stoppedFor: backupQuiet, clockAhead: time.Hour, waits: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				dir := t.TempDir()
				leader := backuptest.NewDataDir(t).Start(t)
				stop := shiptest.Send(leader, dir, ship.Options{TimestampInterval: time.Second})
				leader.Put("key", "value")
				time.Sleep(20 * time.Second)
				leader.AwaitSent(dir)
				if c.clockAhead != 0 {
					segments := backuptest.History(t, dir).Generations[0].Segments
					early := segments[0]
					early.Time = early.Time.Add(c.clockAhead)
					testkit.Must(t, os.Link(backuptest.ObjectPath(dir, segments[0]), backuptest.ObjectPath(dir, early)))
					leader.Put("key", "later")
					time.Sleep(20 * time.Second)
				}
				if c.stoppedFor != 0 {
					stop()
					time.Sleep(c.stoppedFor)
				}

				end := readBackupEnd(t.Context(), "file://"+dir, "")
				if end.err != nil || end.log == (peer.LogEnd{}) {
					t.Fatalf("the end of the backup is %+v", end)
				}
				r := recovery{setup: setup{Console: &fakeConsole{}}}
				local := localState{id: 1, cluster: end.cluster, members: numberedMembers(c.members), log: end.log}
				began := time.Now()
				end = r.watchBackup(t.Context(), local, end)
				if waited := time.Since(began); end.isGrowing != c.isGrowing || (waited > 0) != c.waits || waited > backupQuiet {
					t.Errorf("growing: %t, after %s", end.isGrowing, waited)
				}
				began = time.Now()
				if !end.isGrowing && (r.watchBackup(t.Context(), local, end).isGrowing || time.Since(began) > 0) {
					t.Error("the command has waited a second time")
				}
			})
		})
	}
}
