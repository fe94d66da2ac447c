package formats_test

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"syscall"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"kvd/internal/bootstrap"
	"kvd/internal/pki/clientcert"
	"kvd/internal/replica/peer"
	"kvd/internal/state/member"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
	"kvd/internal/transport/listen"
	"kvd/test/oracle"
)

const (
	memberWithMetadata = "1.13.0-dev/member.tar.gz"
	clone              = "1.13.0-dev/clone.tar.gz"
)

func pathsIn(dataDir string) bootstrap.Paths { return (&bootstrap.Options{DataDir: dataDir}).Paths() }

func separateWAL(dir string) string { return "--wal-dir=" + filepath.Join(dir, "wal") }

// adoptIndex makes a saved index valid for the unpacked database. It replaces only the inode, size and times of the
// database file, which no copy keeps, and the checksum.
func adoptIndex(t *testing.T, paths bootstrap.Paths) {
	t.Helper()
	var stat syscall.Stat_t
	testkit.Must(t, syscall.Stat(paths.Database, &stat))
	index := []byte(testkit.Read(t, paths.Index))
	for i, n := range []uint64{stat.Ino, uint64(stat.Size), uint64(stat.Mtim.Nano()), uint64(stat.Ctim.Nano())} {
		binary.BigEndian.PutUint64(index[len("kvd index 1\n")+8*i:], n)
	}
	end := len(index) - crc32.Size
	binary.BigEndian.PutUint32(index[end:], crc32.ChecksumIEEE(index[:end]))
	testkit.Must(t, os.WriteFile(paths.Index, index, 0o600))
}

func TestFirstSavedIndexIsLoadedWhole(t *testing.T) {
	t.Parallel()
	want := workload()
	for i := range 60 {
		line := fmt.Sprintf(`"many/%02d" = "%02[1]d", create 13, mod 13, version 1, lease 0`+"\n", i)
		want.history += "PUT " + line
		want.keys += line
	}
	dir := unpack(t, memberWithMetadata)
	adoptIndex(t, pathsIn(filepath.Join(dir, "data")))
	m := start(t, dir, separateWAL(dir))
	m.WaitLog("saved-index=true")
	check(t, m, want)
}

// The token was last used by a member whose tokens last for 63 years. Under a TTL of minutes, only that use keeps it valid.
func TestFirstTokensInUseStayValid(t *testing.T) {
	t.Parallel()
	for name, want := range map[string]error{"kept": nil, "deleted": rpctypes.ErrGRPCInvalidAuthToken} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := unpack(t, memberWithMetadata)
			if name == "deleted" {
				testkit.Must(t, os.Remove(filepath.Join(dir, "data/member/kvd/tokens-in-use")))
			}
			m := start(t, dir, separateWAL(dir), "--auth-token-ttl=300")
			token := strings.TrimSpace(testkit.Read(t, filepath.Join(dir, "token")))
			ctx := metadata.AppendToOutgoingContext(t.Context(), rpctypes.TokenFieldNameGRPC, token)
			if _, err := pb.NewKVClient(m.Dial()).Range(ctx, &pb.RangeRequest{Key: []byte("app/a")}); !errors.Is(err, want) {
				t.Errorf("a read with the token returns the error %v, want %v", err, want)
			}
		})
	}
}

func TestFirstOriginsAreRead(t *testing.T) {
	t.Parallel()
	dir := unpack(t, memberWithMetadata)
	paths := (&bootstrap.Options{DataDir: filepath.Join(dir, "data"), WALDir: filepath.Join(dir, "wal")}).Paths()
	origin := member.Position{Index: 1, Revision: 1}
	equal(t, paths.Origins(testkit.Value(wal.IdentityOf(paths.Log))(t)), bootstrap.Origins{Origin: origin, LogOrigin: origin})
}

func TestFirstSelfSignedCertificateIsKept(t *testing.T) {
	t.Parallel()
	dir := filepath.Join(unpack(t, memberWithMetadata), "data/fixtures/client")
	stored := testkit.Value(clientcert.Parse([]byte(testkit.Read(t, filepath.Join(dir, "cert.pem")))))(t)
	equal(t, testkit.Value(listen.SelfSign(dir, nil, 1))(t), listen.SelfSigned{
		CertFile: filepath.Join(dir, "cert.pem"), KeyFile: filepath.Join(dir, "key.pem"), NotAfter: stored.NotAfter,
	})
}

func TestFirstPeerURLsAreRead(t *testing.T) {
	t.Parallel()
	var stored peer.StoredURLs
	decode(t, filepath.Join(pathsIn(filepath.Join(unpack(t, clone), "data")).Own, peer.URLsFile), &stored)
	equal(t, stored, peer.StoredURLs{
		Member: 0xf2af2e2c21d40be1, Settled: []string{"unix://three:2380"},
		Known: map[member.ID][]string{0xdb8e890f1e9ea027: {"unix://one:2380"}, 0xd9680fd676abc16b: {"unix://two:2380"}},
	})
}

func cloneOptions(dir string) oracle.Options {
	return oracle.Options{Name: "three", DataDir: filepath.Join(dir, "data"), PeerURL: "unix://copy:2380"}
}

// The original does not run, so only clone.json can tell the member that it is a copy.
func TestFirstCloneVerdictHolds(t *testing.T) {
	t.Parallel()
	m := oracle.Launch(t, oracle.Kvd(t), cloneOptions(unpack(t, clone)))
	m.WaitLog("the original was found running at unix://three:2380")
}

func TestFirstRequestToForceANewClusterIsCarriedOut(t *testing.T) {
	t.Parallel()
	dir := unpack(t, clone)
	copyMarker(t, "force-next", pathsIn(filepath.Join(dir, "data")))
	m := oracle.Start(t, oracle.Kvd(t), cloneOptions(dir))
	list := testkit.Value(m.Client().MemberList(t.Context()))(t).Members
	if len(list) != 1 || list[0].ID != 0xf2af2e2c21d40be1 {
		t.Errorf("the members are %v, want only three", list)
	}
}

func TestFirstForcedMarkerKeepsTheOtherMembers(t *testing.T) {
	t.Parallel()
	dir := unpack(t, "0.1.0-dev/member.tar.gz")
	copyMarker(t, "forced", pathsIn(filepath.Join(dir, "data")))
	testkit.Contains(t, members(t, asRoot(t, start(t, dir, "--force-new-cluster"))), "unix://two:2380")
}

func copyMarker(t *testing.T, name string, to bootstrap.Paths) {
	t.Helper()
	text := testkit.Read(t, filepath.Join(fixtures, "1.13.0-dev", name))
	testkit.Must(t, os.WriteFile(filepath.Join(to.Own, name), []byte(text), 0o600))
}

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Errorf("got  %+v\nwant %+v", got, want)
	}
}

func decode(t *testing.T, path string, value any) {
	t.Helper()
	testkit.Must(t, json.Unmarshal([]byte(testkit.Read(t, path)), value))
}
