package daemon

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/internal/replica"
	"kvd/internal/replica/maintenance"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/systemd"
	"kvd/internal/testkit"
)

func TestMemberAdvisesItsReplacementOnlyIfAQuorumHasOutvotedIt(t *testing.T) {
	m, notifier := newManager(t)
	d := run(t, Inputs{Config: configured(t, flags(t.TempDir())...), Notifier: notifier})
	d.ready(t)
	c := d.dial(t)
	self := testkit.Value(c.Put(t.Context(), "k", "v"))(t).Header.MemberId
	tell := func(action pb.AlarmRequest_AlarmAction, of uint64) {
		t.Helper()
		testkit.Value(pb.NewMaintenanceClient(c.ActiveConnection()).Alarm(t.Context(), &pb.AlarmRequest{Action: action, MemberID: of, Alarm: pb.AlarmType_CORRUPT}))(t)
	}
	expectLog := func(message, id string, occurrence int) {
		t.Helper()
		found := d.log.wait(t, message, occurrence)
		if field(found, "message_id") != id || field(found, "local-member-id") != member.ID(self).String() {
			t.Errorf("it is %v", found)
		}
	}
	const rejects = "the cluster rejects requests because "

	tell(pb.AlarmRequest_ACTIVATE, 0) // the whole cluster
	expectLog(rejects+noQuorumAgrees, systemd.MessageDisagree, 0)
	m.expect(t, "STATUS=", "this member may have the only correct copy")
	if err := put(t, c, "k", "w"); err == nil {
		t.Error("it still takes a put")
	}
	tell(pb.AlarmRequest_ACTIVATE, self)
	expectLog(rejects+noQuorumAgrees, systemd.MessageDisagree, 1)

	tell(pb.AlarmRequest_DEACTIVATE, 0)
	expectLog(rejects+ownDataDiffers+", which also clears its alarm", systemd.MessageCorrupt, 0)
	m.expect(t, "STATUS=", "replace the member with 'kvd member rejoin'")

	tell(pb.AlarmRequest_DEACTIVATE, self)
	d.log.wait(t, "the last CORRUPT alarm was cleared", 0)
	tell(pb.AlarmRequest_ACTIVATE, 4711)
	expectLog("another member's data is corrupt, so the cluster rejects requests", systemd.MessageOtherCorrupt, 0)
	testkit.Must(t, d.stop(t))
}

func TestMustReplaceOnlyIfARestartCannotHelp(t *testing.T) {
	for err, want := range map[error]bool{
		fmt.Errorf("replica: %w", replica.ErrLogRegressed): true,
		fmt.Errorf("replica: %w", replica.ErrDiverged):     true,
		fmt.Errorf("start: %w", maintenance.ErrCorrupt):    true,
		fmt.Errorf("start: %w", maintenance.ErrUndecided):  false,
		errors.New("disk full"):                            false,
		nil:                                                false,
	} {
		if got := MustReplace(err); got != want {
			t.Errorf("%v: %v", err, got)
		}
	}
}

// A member has several URLs so that it can be reached when one of them does not work.
func TestAMembersVersionIsFoundAtItsSecondURL(t *testing.T) {
	t.Parallel()
	broken := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }))
	defer broken.Close()
	good := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.Write([]byte(`{"etcdserver":"3.7.5"}`))
	}))
	defer good.Close()
	client := peer.NewClient(peer.ClientOptions{Election: testkit.Timeout}) // extends the client's timeouts
	defer client.Close()
	v, err := maintenancePeers{client: client}.Version(t.Context(), member.Member{PeerURLs: []string{broken.URL, good.URL}})
	if err != nil || v != "3.7.5" {
		t.Errorf("%q, %v", v, err)
	}
}

func TestASilentURLLeavesTimeForTheNext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		began := time.Now()
		got, err := firstResponse(ctx, []string{"silent", "good"}, func(ctx context.Context, url string) (string, error) {
			if url == "silent" {
				<-ctx.Done()
			}
			return url, ctx.Err()
		})
		if took := time.Since(began); err != nil || got != "good" || took != 5*time.Second {
			t.Errorf("%q, %v after %v", got, err, took)
		}
	})
}

// Nothing that is left for later would survive a crash, because the version then looks held.
func TestCancelingADowngradeRestoresTheVersionBeforeItResponds(t *testing.T) {
	t.Parallel()
	d := start(t, flags(t.TempDir())...)
	client := d.dial(t)
	testkit.Retry(t, "enable the downgrade", func(ctx context.Context) error {
		_, err := client.Downgrade(ctx, clientv3.DowngradeEnable, "3.6")
		return err
	})
	storage := func() string { return testkit.Value(client.Status(t.Context(), d.client(t)))(t).StorageVersion }
	testkit.Eventually(t, "the version is lowered", func() bool { return storage() == "3.6.0" })
	testkit.Value(client.Downgrade(t.Context(), clientv3.DowngradeCancel, ""))(t)
	if got := storage(); got != "3.7.0" {
		t.Errorf("the storage version is %s", got)
	}
}

func TestAVoterReportsASnapshotAsUnverifiedUntilAnotherVoterConfirmsIt(t *testing.T) {
	t.Parallel()
	h := newThreeHosts(t)
	shortLog := []string{"--snapshot-count=1", "--snapshot-catchup-entries=1"}
	all := []*instance{h.run(t, 0, shortLog...), h.run(t, 1, shortLog...), h.run(t, 2, shortLog...)}
	for _, d := range all {
		d.ready(t)
	}
	testkit.Must(t, all[2].stop(t))
	for range 20 {
		writeKey(t, all[0], "k")
	}
	stopAll(t, all[:2])

	h.start(t, 0, 2)[1].log.wait(t, "applied snapshot", 0)
	client := peer.NewClient(peer.ClientOptions{})
	defer client.Close()
	cluster := testkit.Value(client.Report(t.Context(), h.urls[2]))(t).Cluster
	isUnverified := func() bool { return testkit.Value(client.HashKV(t.Context(), h.urls[2:], cluster, 0))(t).Unverified }
	if !isUnverified() {
		t.Error("the snapshot counts although only its source is running")
	}
	h.start(t, 1)
	testkit.Eventually(t, "the snapshot is verified", func() bool { return !isUnverified() })
}
