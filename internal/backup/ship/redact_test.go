package ship

import (
	"bytes"
	"io"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/klauspost/compress/zstd"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/backup"
	"kvd/internal/state"
	"kvd/internal/state/auth"
	"kvd/internal/testkit"
	"kvd/internal/testkit/backuptest"
)

// login logs in as root with a new token key, and returns the key and the token.
func (n *node) login(number byte) (secrets [][]byte) {
	key := auth.TokenKey{Made: time.Now().Truncate(time.Second)}
	copy(key.Secret[:], bytes.Repeat([]byte{'k', 'e', 'y', '0' + number}, 8))
	r := &pb.InternalAuthenticateRequest{Name: "root", SimpleToken: "theTokenNumber" + string('0'+number)}
	state.SetTokenKey(r, key)
	n.Do(&state.Request{Authenticate: r})
	n.Persist()
	return [][]byte{key.Secret[:], []byte(r.SimpleToken)}
}

// contentOf returns the uncompressed contents of all snapshots and segments.
func contentOf(t *testing.T, h *backup.History) (all []byte) {
	for _, p := range slices.Concat(h.Generations[0].Snapshots, h.Generations[0].Segments) {
		object := testkit.Value(h.Archive.OpenObject(t.Context(), p))(t)
		body := testkit.Value(zstd.NewReader(object, zstd.WithDecoderConcurrency(1)))(t)
		content := testkit.Value(io.ReadAll(body))(t)
		body.Close()
		testkit.Must(t, object.Close())
		all = append(all, content...)
	}
	return all
}

func TestBackupContainsNoTokensOrSigningKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir, n := t.TempDir(), newRealisticDataDir(t).start(t)
		n.Put("key", "a value that is found")
		n.Do(&state.Request{AuthUserAdd: &pb.AuthUserAddRequest{Name: "root", HashedPassword: "aGFzaA=="}})
		n.Do(&state.Request{AuthUserGrantRole: &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"}})
		n.Do(&state.Request{AuthEnable: &pb.AuthEnableRequest{}})
		var secrets [][]byte
		for number := range byte(3) { // The first key remains only in a free bbolt page.
			secrets = append(secrets, n.login(number)...)
			advance(time.Second)
		}
		o := Options{MergeFrom: 2, MergeInterval: 8 * time.Second, Verify: backuptest.VerifyInProcess(t)}
		w := n.backUp(dir, nil, o)
		for number := range byte(4) {
			advance(5 * time.Second)
			secrets = append(secrets, n.login(3+number)...)
		}
		w.stop()
		n.backUp(dir, nil, o) // The last entry is a login, which the sender resends because the cluster is idle.
		advance(10 * time.Second)

		history := backuptest.History(t, dir)
		if g := history.Generations[0]; len(history.Generations) != 1 || len(g.Verifications) == 0 || len(redundantSegments(&g, anyObject)) == 0 {
			t.Fatalf("want one generation that is verified and has merged segments: %+v", history.Generations)
		}
		content := contentOf(t, history)
		if !bytes.Contains(content, []byte("a value that is found")) {
			t.Error("the search finds nothing at all")
		}
		for _, secret := range secrets {
			if bytes.Contains(content, secret) {
				t.Errorf("the backup has %s", secret)
			}
		}
		_, view := backuptest.Rebuild(t, history, backup.PointInTime{})
		if view.Applied != n.View().Applied || !view.Users.Enabled() || len(view.Users.TokenKeys()) != 0 || len(n.View().Users.TokenKeys()) != 2 {
			t.Errorf("restored: entry %d of %d, users on: %v, %d keys", view.Applied, n.View().Applied, view.Users.Enabled(), len(view.Users.TokenKeys()))
		}
	})
}
