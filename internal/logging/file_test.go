package logging

import (
	"bufio"
	"compress/gzip"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"kvd/internal/testkit"
)

// logFile opens a logger that writes to a file, and returns it and the file's directory.
func logFile(t *testing.T, c Options) (log *Logger, dir string) {
	t.Helper()
	dir = t.TempDir()
	c.Outputs, c.Format, c.Level = []string{filepath.Join(dir, "kvd.log")}, "json", slog.LevelInfo
	log = testkit.Value(New(c))(t)
	t.Cleanup(func() { log.Close() })
	return log, dir
}

func names(t *testing.T, dir string) (all []string) {
	t.Helper()
	entries := testkit.Value(os.ReadDir(dir))(t)
	for _, e := range entries {
		all = append(all, e.Name())
	}
	return all
}

// fillLog logs about the given number of MiB. It waits until each batch is written, because the
// logger drops lines that a slow disk delays for too long.
func fillLog(log *Logger, mib int) {
	line := strings.Repeat("x", 1023)
	for range mib << 2 {
		for range 1 << 8 {
			log.Info(line)
		}
		written := make(chan struct{})
		log.backlog.runAfter(func() { close(written) })
		<-written
	}
}

func TestLogRotatesAtMaxSize(t *testing.T) {
	defer unix.Umask(unix.Umask(0o022)) // The mode of the files depends on the umask.
	log, dir := logFile(t, Options{Rotation: &Rotation{MaxSize: 1, MaxBackups: 2}})
	fillLog(log, 5)
	old := regexp.MustCompile(`^kvd-\d{4}-\d\d-\d\dT\d\d-\d\d-\d\d\.\d{3}\.log$`)
	testkit.Eventually(t, "the log and two old files", func() bool {
		all := names(t, dir)
		return len(all) == 3 && old.MatchString(all[0]) && old.MatchString(all[1]) && all[2] == "kvd.log"
	})
	for _, name := range names(t, dir) {
		info, err := os.Stat(filepath.Join(dir, name))
		if err != nil || info.Size() > 1<<20 || info.Mode().Perm() != 0o640 {
			t.Errorf("%s: %v, %v", name, info, err)
		}
	}
}

func TestOldLogFilesAreCompressed(t *testing.T) {
	log, dir := logFile(t, Options{Rotation: &Rotation{MaxSize: 1, Compress: true}})
	log.Info("the first line")
	fillLog(log, 1)
	var found string
	testkit.Eventually(t, "a compressed file", func() bool {
		all := names(t, dir)
		found = all[0]
		return len(all) == 2 && strings.HasSuffix(found, ".log.gz")
	})
	file := testkit.Value(os.Open(filepath.Join(dir, found)))(t)
	defer file.Close()
	plain := testkit.Value(gzip.NewReader(file))(t)
	first, err := bufio.NewReader(plain).ReadString('\n')
	if err != nil || !strings.Contains(first, "the first line") {
		t.Errorf("%q, %v", first, err)
	}
}

func TestLogAppendsToAnExistingFile(t *testing.T) {
	c := Options{Rotation: &Rotation{}, Format: "json"}
	c.Outputs = []string{filepath.Join(t.TempDir(), "kvd.log")}
	for _, line := range []string{"one", "two"} {
		log := testkit.Value(New(c))(t)
		log.Info(line)
		closeLog(t, log)
	}
	file := testkit.Value(os.Open(c.Outputs[0]))(t)
	defer file.Close()
	if text, _ := io.ReadAll(file); strings.Count(string(text), "\n") != 2 {
		t.Errorf("%q", text)
	}
}

func TestLogFileThatCannotBeOpenedIsAnError(t *testing.T) {
	for _, rotation := range []*Rotation{nil, {}} {
		c := Options{Rotation: rotation, Outputs: []string{filepath.Join(t.TempDir(), "absent", "kvd.log")}}
		if _, err := New(c); err == nil || !strings.Contains(err.Error(), "log-outputs: ") {
			t.Errorf("rotation %t: %v", rotation != nil, err)
		}
	}
}

// An operator needs the output that still works.
func TestFailingOutputDoesNotAffectTheOthers(t *testing.T) {
	path := filepath.Join(t.TempDir(), "kvd.log")
	log := testkit.Value(New(Options{Outputs: []string{"/dev/full", path}, Format: "text"}))(t)
	log.Info("a line")
	closeLog(t, log)
	if text := testkit.Read(t, path); !strings.Contains(text, "a line") {
		t.Errorf("beside a full disk the log is %q", text)
	}
}

// closeLog flushes and closes a logger whose outputs work, however slow they are. Close alone waits
// only as long as an exiting process may.
func closeLog(t testing.TB, log *Logger) {
	t.Helper()
	testkit.Must(t, log.backlog.close(time.Minute))
	testkit.Must(t, log.Close())
}
