package offline

import (
	"bytes"
	"compress/gzip"
	"encoding/binary"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	bolt "go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/raft/v3/raftpb"

	"kvd/internal/bootstrap"
	"kvd/internal/state"
	"kvd/internal/storage/store"
	"kvd/internal/storage/wal"
	"kvd/internal/testkit"
)

// options returns the options of a single-member cluster.
func options(dir string) bootstrap.Options {
	return bootstrap.Options{
		DataDir: dir, Name: "n1", Token: "token",
		Cluster: []bootstrap.Seed{{Name: "n1", PeerURLs: []string{"http://127.0.0.1:2380"}}}, Advertised: []string{"http://127.0.0.1:2380"},
		Store: store.Options{InitialMmapBytes: 1 << 20, NoSync: true, Timeout: time.Second},
		Log:   wal.Options{SegmentBytes: 8 << 10, NoSync: true},
	}
}

// newUsedMember creates a member from the sample snapshot. Its WAL has several segments, and the last third
// of the entries is not applied to the database.
func newUsedMember(t testing.TB) (dir string) {
	t.Helper()
	dir = filepath.Join(t.TempDir(), "data")
	r := Restore{Snapshot: snapshot(t), Member: options(dir), Bump: 10}
	if _, err := r.Run(t.Context(), Options{}); err != nil {
		t.Fatal(err)
	}
	m := testkit.Value(bootstrap.Open(t.Context(), options(dir)))(t)
	for i := range 150 {
		r := &state.Request{Header: &pb.RequestHeader{ID: uint64(i + 1)}}
		if i == 0 { // The sample has a NOSPACE alarm, which would reject the puts.
			r.Alarm = &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE, MemberID: 77, Alarm: pb.AlarmType_NOSPACE}
		} else {
			r.Put = &pb.PutRequest{Key: fmt.Appendf(nil, "key-%d", i%7), Value: bytes.Repeat([]byte{'v'}, i*3)}
		}
		data := testkit.Value(state.Encode(r, nil))(t)
		index := uint64(i + 2)
		e := &raftpb.Entry{Type: raftpb.EntryNormal.Enum(), Term: new(uint64(1)), Index: &index, Data: data}
		testkit.Must(t, m.Log.Append(&raftpb.HardState{Term: new(uint64(1)), Vote: new(uint64(m.ID)), Commit: new(index - 1)}, []*raftpb.Entry{e}, true))
		if i < 100 {
			m.Machine.Apply(state.Entry{Index: index, Term: 1, Request: r})
		}
	}
	testkit.Must(t, m.Store.Commit(store.ConsistentIndex{Index: 101, Term: 1}, m.Machine.TakeBatch()))
	testkit.Must(t, m.Close())
	return dir
}

// filesOf returns the contents of the files below dir, by name.
func filesOf(t testing.TB, dir string) map[string][]byte {
	t.Helper()
	files := map[string][]byte{}
	testkit.Must(t, filepath.WalkDir(dir, func(path string, d os.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		name, _ := filepath.Rel(dir, path)
		files[name], err = os.ReadFile(path)
		return err
	}))
	return files
}

func write(t testing.TB, dir string, files map[string][]byte) {
	t.Helper()
	for name, content := range files {
		testkit.Must(t, os.MkdirAll(filepath.Join(dir, filepath.Dir(name)), 0o700))
		testkit.Must(t, os.WriteFile(filepath.Join(dir, name), content, 0o600))
	}
}

func TestUsedMemberIsIntactAndUnchangedByCheck(t *testing.T) {
	dir := newUsedMember(t)
	before := filesOf(t, dir)
	r := testkit.Value(CheckMember(t.Context(), options(dir), Options{}))(t)
	if !r.Intact() || len(r.Findings) > 0 || r.Applied != 101 || r.Last != 151 || r.Revision != 55+10+99 || r.Compacted != 65 {
		t.Errorf("%+v", r)
	}
	after := filesOf(t, dir)
	for name := range after {
		if !bytes.Equal(before[name], after[name]) || len(before) != len(after) {
			t.Errorf("a check has changed %s", name)
		}
	}
}

// damageFreelist gives a database a freelist, and flips a bit in the type of its page.
func damageFreelist(t *testing.T, path string) {
	t.Helper()
	db := testkit.Value(bolt.Open(path, 0o600, nil))(t) // writes a freelist
	pageSize := db.Info().PageSize
	var page int
	testkit.Must(t, db.View(func(tx *bolt.Tx) error {
		for page = 2; testkit.Value(tx.Page(page))(t).Type != "freelist"; {
			page++
		}
		return nil
	}))
	testkit.Must(t, db.Close())
	data := testkit.Value(os.ReadFile(path))(t)
	data[page*pageSize+8] ^= 1
	testkit.Must(t, os.WriteFile(path, data, 0o600))
}

func TestDamagedFreelistIsReportedAndBlocksNothing(t *testing.T) {
	member := options(newUsedMember(t))
	database := member.Paths().Database
	damageFreelist(t, database)
	damaged := testkit.Value(os.ReadFile(database))(t)

	report := testkit.Value(CheckMember(t.Context(), member, Options{}))(t)
	if !report.Intact() || len(report.Findings) != 1 || !strings.Contains(report.Findings[0].Problem, "the freelist is damaged") {
		t.Errorf("the check finds %+v", report.Findings)
	}

	restore := Restore{Snapshot: database, Member: options(filepath.Join(t.TempDir(), "data")), Unverified: true}
	result := testkit.Value(restore.Run(t.Context(), Options{}))(t)
	if result.FreelistDamage == nil || result.Revision != report.Revision {
		t.Errorf("the restore gives %+v", result)
	}
	if !bytes.Equal(testkit.Value(os.ReadFile(database))(t), damaged) {
		t.Error("the check or the restore has changed the file")
	}

	log := &testkit.Log{}
	member.Logger = log.Logger()
	testkit.Must(t, testkit.Value(bootstrap.Open(t.Context(), member))(t).Close())
	if log.Count("damaged freelist") != 1 {
		t.Errorf("the member logs %q", log)
	}
	for _, repaired := range []bootstrap.Options{member, restore.Member} {
		if after := testkit.Value(CheckMember(t.Context(), repaired, Options{}))(t); len(after.Findings) > 0 || after.Keys != report.Keys {
			t.Errorf("afterward, the check gives %+v", after)
		}
	}
}

// A kindOfDamage changes a file's content, and reports whether the check must detect the change.
type kindOfDamage struct {
	name string
	do   func(rng *rand.Rand, b []byte) (_ []byte, certain bool)
}

func kindsOfDamage() []kindOfDamage {
	at := func(rng *rand.Rand, b []byte) int { return rng.IntN(len(b)) }
	return []kindOfDamage{
		{"emptied", func(*rand.Rand, []byte) ([]byte, bool) { return nil, true }},
		{"cut", func(rng *rand.Rand, b []byte) ([]byte, bool) { return b[:at(rng, b)], true }},
		{"flipped", func(rng *rand.Rand, b []byte) ([]byte, bool) {
			b = slices.Clone(b)
			b[at(rng, b)] ^= 1 << rng.IntN(8)
			return b, false
		}},
		{"zeroed", func(rng *rand.Rand, b []byte) ([]byte, bool) {
			b = slices.Clone(b)
			from := at(rng, b) &^ 511
			clear(b[from:min(from+512<<rng.IntN(5), len(b))])
			return b, false
		}},
		{"scrambled", func(rng *rand.Rand, b []byte) ([]byte, bool) {
			b = slices.Clone(b)
			from := at(rng, b)
			for i := range b[from:min(from+1+rng.IntN(64), len(b))] {
				b[from+i] = byte(rng.Uint32())
			}
			return b, false
		}},
		{"moved", func(rng *rand.Rand, b []byte) ([]byte, bool) { // One page overwrites another.
			b = slices.Clone(b)
			from, to := at(rng, b)&^4095, at(rng, b)&^4095
			copy(b[to:min(to+4096, len(b))], b[from:])
			return b, false
		}},
	}
}

// Whatever the damage, every operation returns a result or an error. If the check reports the data
// as intact, a member must be able to start from it.
func TestDamageIsDiagnosed(t *testing.T) {
	testkit.Slow(t)
	rng := rand.New(rand.NewPCG(testkit.Seed(t), 1))
	whole := filesOf(t, newUsedMember(t))
	var names []string
	for name := range whole {
		if filepath.Base(name) != "lock" {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	const rounds = 80
	found := 0
	for round := range rounds {
		name := names[rng.IntN(len(names))]
		if round%2 == 0 {
			name = "member/snap/db"
		}
		kinds := kindsOfDamage()
		kind := kinds[rng.IntN(len(kinds))]
		damaged, certain := kind.do(rng, whole[name])
		dir := filepath.Join(t.TempDir(), "data")
		write(t, dir, whole)
		write(t, dir, map[string][]byte{name: damaged})
		t.Run(fmt.Sprintf("%d %s %s", round, filepath.Base(name), kind.name), func(t *testing.T) {
			sound := runAllOperations(t, dir, name)
			if certain && filepath.Base(name) == "db" && sound && len(bytes.TrimRight(whole[name][len(damaged):], "\x00")) > 0 && len(damaged) < int(highWater(t, whole[name])) {
				t.Error("the check finds it intact")
			}
			if !sound {
				found++
			}
		})
	}
	t.Logf("%d of %d were found", found, rounds)
	if found < rounds/8 { // About 40 % are detected with any seed.
		t.Errorf("%d of %d were found", found, rounds)
	}
}

// highWater returns the number of bytes of a database file up to its high-water mark.
func highWater(t testing.TB, content []byte) int64 {
	t.Helper()
	path := filepath.Join(t.TempDir(), "db")
	testkit.Must(t, os.WriteFile(path, content, 0o600))
	s := testkit.Value(StatusOf(path, Options{}))(t)
	return s.TotalSize
}

// runAllOperations runs every operation on a damaged member.
func runAllOperations(t *testing.T, dir, name string) (intact bool) {
	before := filesOf(t, dir)
	db := filepath.Join(dir, "member/snap/db")
	report, err := CheckMember(t.Context(), options(dir), Options{})
	if err != nil {
		t.Logf("check: %v", err)
	} else {
		intact = report.Intact()
		for _, f := range report.Findings {
			if f.Problem == "" || f.Where == "" || f.Severity == SeverityError && f.Remedy == "" {
				t.Errorf("a finding that says nothing: %+v", f)
			}
			t.Logf("check: %+v", f)
		}
	}
	if r, err := CheckFile(t.Context(), db, Options{}); err == nil && r.Intact() {
		testkit.Value(StatusOf(db, Options{}))(t)
		testkit.Value(HashKVOf(db, 0, Options{}))(t)
	} else {
		_, _ = StatusOf(db, Options{})
		_, _ = HashKVOf(db, 0, Options{})
	}
	d := Dump{Dir: filepath.Join(dir, "member/wal"), All: true}
	_ = d.Run(func(Line) error { return nil })
	again := filepath.Join(t.TempDir(), "again")
	r := Restore{Snapshot: db, Member: options(again), Unverified: true}
	if _, err := r.Run(t.Context(), Options{}); err == nil {
		wantStarts(t, again)
	} else if _, err := os.Stat(again); err == nil {
		t.Error("a restore that failed leaves something behind")
	}
	for path, content := range filesOf(t, dir) {
		if !bytes.Equal(content, before[path]) {
			t.Errorf("%s was changed", path)
		}
	}
	if _, err := Defrag(t.Context(), options(dir), Options{}); err != nil {
		if !bytes.Equal(filesOf(t, dir)["member/snap/db"], before["member/snap/db"]) {
			t.Error("a defragmentation that failed has changed the database")
		}
	}
	if intact {
		wantStarts(t, dir)
	}
	return intact
}

func wantStarts(t *testing.T, dir string) {
	t.Helper()
	m, err := bootstrap.Open(t.Context(), options(dir))
	if err != nil {
		t.Errorf("a member does not start from it: %v", err)
		return
	}
	testkit.Must(t, m.Close())
}

// patch returns a copy of content with the patches applied and cut bytes removed from the end. Each
// patch is five bytes: an offset and the new byte. This keeps fuzz inputs small.
func patch(content, patches []byte, cut uint32) []byte {
	content = slices.Clone(content)
	for ; len(patches) >= 5 && len(content) > 0; patches = patches[5:] {
		content[int(binary.LittleEndian.Uint32(patches))%len(content)] = patches[4]
	}
	return content[:len(content)-int(cut)%(len(content)+1)]
}

// FuzzDatabase feeds damaged databases to all code that reads a database.
func FuzzDatabase(f *testing.F) {
	content := testkit.Value(os.ReadFile(sample(f, "etcd-3.7.3.db")))(f)
	f.Add([]byte{}, uint32(0))
	f.Add([]byte{1, 2, 3, 4, 5}, uint32(0))
	f.Add([]byte{0, 16, 0, 0, 5, 8, 48, 0, 0, 7}, uint32(4096))
	f.Fuzz(func(t *testing.T, patches []byte, cut uint32) {
		path := filepath.Join(t.TempDir(), "db")
		testkit.Must(t, os.WriteFile(path, patch(content, patches, cut), 0o600))
		r, err := CheckFile(t.Context(), path, Options{Timeout: time.Second})
		if err != nil || !r.Intact() {
			return
		}
		if _, err := StatusOf(path, Options{}); err != nil {
			t.Errorf("intact, and: %v", err)
		}
		if _, err := HashKVOf(path, 0, Options{}); err != nil {
			t.Errorf("intact, and: %v", err)
		}
	})
}

// FuzzLog feeds damaged WALs to all code that reads a WAL.
func FuzzLog(f *testing.F) {
	samples := filepath.Join("..", "..", "storage", "wal", "testdata", "etcd-3.7.3", "snapshots")
	packed, err := os.ReadFile(filepath.Join(samples, "0000000000000000-0000000000000000.wal.gz"))
	testkit.Must(f, err)
	in := testkit.Value(gzip.NewReader(bytes.NewReader(packed)))(f)
	content := testkit.Value(io.ReadAll(in))(f)
	content = bytes.TrimRight(content, "\x00")
	f.Add([]byte{}, uint32(0))
	f.Add([]byte{0, 1, 0, 0, 9}, uint32(100))
	f.Fuzz(func(t *testing.T, patches []byte, cut uint32) {
		dir := t.TempDir()
		testkit.Must(t, os.WriteFile(filepath.Join(dir, "0000000000000000-0000000000000000.wal"), patch(content, patches, cut), 0o600))
		d := Dump{Dir: dir, All: true}
		_ = d.Run(func(l Line) error {
			if l.Kind == "" {
				t.Error("a line of no kind")
			}
			return nil
		})
		c := &checker{Report: Report{WAL: dir}, options: &Options{}}
		testkit.Must(t, c.checkWAL())
	})
}
