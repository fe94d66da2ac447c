package compat

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// corruption is what happens to a file.
type corruption struct {
	name string
	do   func(rng *rand.Rand, content []byte, used int) []byte // used: without the zeros at the end
}

var (
	emptied = corruption{"emptied", func(*rand.Rand, []byte, int) []byte { return nil }}
	cut     = corruption{"cut", func(rng *rand.Rand, b []byte, used int) []byte { return b[:rng.IntN(used)] }}
	flipped = corruption{"flipped", func(rng *rand.Rand, b []byte, used int) []byte {
		b = slices.Clone(b)
		b[rng.IntN(used)] ^= 1 << rng.IntN(8)
		return b
	}}
)

// However the files of etcd 3.7.5 are damaged, every subcommand that opens them either succeeds, or exits
// with status 1 and says what is wrong with which file.
func TestDamagedEtcdFilesAreDiagnosed(t *testing.T) {
	t.Parallel()
	seed := testkit.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 0))
	whole := t.TempDir()
	unpackDataDir(t, whole)
	snapshot := kubernetesSnapshot(t)
	others := oracle.Start(t, oracle.UnderTest(t), oracle.Options{})
	for _, one := range []struct {
		file       string // of the data directory; empty: the snapshot
		corruption corruption
		// etcd's database has no checksums, so not every flipped bit can be detected.
		certain bool
	}{
		{"", emptied, true},
		{"", cut, true},
		{"", flipped, true},
		{"member/snap/db", emptied, true},
		{"member/snap/db", cut, true},
		{"member/snap/db", flipped, false},
		{"member/snap/db", flipped, false},
		{"member/wal/*.wal", emptied, true},
		{"member/wal/*.wal", cut, true},
		{"member/wal/*.wal", flipped, true},
		{"member/snap/*.snap", emptied, true},
		{"member/snap/*.snap", cut, true},
		{"member/snap/*.snap", flipped, true},
	} {
		if one.file == "" {
			path := filepath.Join(t.TempDir(), "snapshot.db")
			damage(t, rng, snapshot, path, one.corruption)
			examineSnapshot(t, path, one.corruption.name)
			continue
		}
		dir := filepath.Join(t.TempDir(), "data")
		path := copyDamaged(t, rng, whole, dir, one.file, one.corruption)
		examineMember(t, dir, path, one.corruption.name, one.certain)
		examine(t, filepath.Base(path)+" "+one.corruption.name, "kvd member rejoin: ", "member", "rejoin", "--dry-run", "--data-dir", dir,
			"--endpoints", others.ClientURL, "--name", "m", "--initial-advertise-peer-urls", "http://127.0.0.1:2")
	}
}

// damage writes a file's content to path, with harm done to it.
func damage(t *testing.T, rng *rand.Rand, file, path string, h corruption) {
	t.Helper()
	content := testkit.Value(os.ReadFile(file))(t)
	content = h.do(rng, content, len(bytes.TrimRight(content, "\x00")))
	used := bytes.TrimRight(content, "\x00")
	testkit.Must(t, os.WriteFile(path, used, 0o600))
	testkit.Must(t, os.Truncate(path, int64(len(content)))) // zeros take no space
}

// copyDamaged makes a data directory of another one, in which one file is
// damaged, and returns the path of that.
func copyDamaged(t *testing.T, rng *rand.Rand, from, to, pattern string, h corruption) (damaged string) {
	t.Helper()
	err := filepath.WalkDir(from, func(path string, d os.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		name, err := filepath.Rel(from, path)
		if err != nil {
			return err
		}
		copied := filepath.Join(to, name)
		if err := os.MkdirAll(filepath.Dir(copied), 0o700); err != nil {
			return err
		}
		if hit, _ := filepath.Match(pattern, name); hit {
			damaged = copied
			damage(t, rng, path, copied, h)
			return nil
		}
		return os.Link(path, copied) // existing files are not modified
	})
	if err != nil || damaged == "" {
		t.Fatalf("%s: nothing to damage (%v)", pattern, err)
	}
	return damaged
}

// examine runs a subcommand and checks how it reports damage in or below the path about.
func examine(t *testing.T, what, about string, args ...string) toolResult {
	t.Helper()
	said := runTool(t, oracle.Kvd(t), args...)
	all := said.out + said.errs
	switch {
	case said.status != 0 && said.status != 1, strings.Contains(said.errs, "panic"), strings.Contains(said.errs, "goroutine "):
		t.Errorf("%s: %q: status %d\n%s", what, args, said.status, all)
	case said.status == 1 && !strings.Contains(all, about):
		t.Errorf("%s: %q does not say what is wrong:\n%s", what, args, all)
	}
	return said
}

func examineSnapshot(t *testing.T, path, corruption string) {
	t.Helper()
	restored := filepath.Join(t.TempDir(), "restored")
	for _, args := range [][]string{{"check", path}, {"snapshot", "status", path}, {"snapshot", "restore", path, "--data-dir", restored}} {
		if said := examine(t, "snapshot "+corruption, path, args...); said.status != 1 {
			t.Errorf("snapshot %s: %q is content:\n%s", corruption, args, said.out+said.errs)
		}
	}
	examine(t, "snapshot "+corruption, path, "hashkv", path)
	if _, err := os.Stat(restored); err == nil {
		t.Errorf("snapshot %s: something was restored", corruption)
	}
}

func examineMember(t *testing.T, dir, path, corruption string, certain bool) {
	t.Helper()
	what := fmt.Sprintf("%s %s", filepath.Base(path), corruption)
	where, inLog := path, strings.HasSuffix(path, ".wal")
	if inLog { // where entries are missing, the log is named
		where = filepath.Dir(path)
	}
	report := examine(t, what, where, "check", "--data-dir", dir)
	if certain && !finding(report.out, where) || report.status == 1 && !strings.Contains(report.out, "\n  to do: ") {
		t.Errorf("%s: the check says\n%s%s", what, report.out, report.errs)
	}
	db := filepath.Join(dir, "member/snap/db")
	if path == db {
		restored := filepath.Join(t.TempDir(), "restored")
		for _, args := range [][]string{
			{"check", db},
			{"snapshot", "status", db},
			{"hashkv", db},
			{"snapshot", "restore", db, "--skip-hash-check", "--data-dir", restored},
		} {
			said := examine(t, what, db, args...)
			if certain && said.status != 1 || report.status == 0 && said.status != 0 {
				t.Errorf("%s: %q: status %d\n%s%s", what, args, said.status, said.out, said.errs)
			}
		}
	}
	dump := examine(t, what, filepath.Base(path), "wal", "dump", "--data-dir", dir, "--all")
	if !inLog && dump.status != 0 || inLog && corruption == emptied.name && dump.status != 1 {
		t.Errorf("%s: wal dump: status %d\n%s", what, dump.status, dump.errs)
	}
	before := testkit.Value(os.ReadFile(db))(t)
	if said := examine(t, what, dir, "defrag", "--data-dir", dir); said.status != 0 {
		if after, err := os.ReadFile(db); err != nil || !bytes.Equal(before, after) {
			t.Errorf("%s: a defragmentation that failed has changed the database (%v)", what, err)
		}
	}
}

// finding reports whether a check has found something there.
func finding(report, where string) bool {
	for line := range strings.Lines(report) {
		weight, rest, _ := strings.Cut(line, ": ")
		if slices.Contains([]string{"error", "warning", "note"}, weight) && strings.HasPrefix(rest, where) {
			return true
		}
	}
	return false
}
