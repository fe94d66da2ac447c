package robust

import (
	"bytes"
	"crypto/rand"
	"encoding/xml"
	"io/fs"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// A backupRead is a run of "kvctl get --backup". It has its own temporary directory, by which its processes are
// recognized.
type backupRead struct {
	*exec.Cmd
	t      *testing.T
	temp   string
	output bytes.Buffer
}

func startBackupRead(t *testing.T, args ...string) *backupRead {
	t.Helper()
	r := &backupRead{Cmd: exec.Command(oracle.Kvctl(t).Path, append([]string{"get", "secret"}, args...)...), t: t, temp: shortTempDir(t)}
	r.Env = []string{
		"TMPDIR=" + r.temp, "XDG_RUNTIME_DIR=" + r.temp, "PATH=" + filepath.Dir(oracle.Kvd(t).Path),
		"AWS_ACCESS_KEY_ID=key", "AWS_SECRET_ACCESS_KEY=secret",
	}
	r.Stdout, r.Stderr = &r.output, &r.output
	testkit.Must(t, r.Start())
	t.Cleanup(func() {
		for _, pid := range r.processes() {
			_ = syscall.Kill(pid, syscall.SIGKILL) // It may have exited.
		}
	})
	return r
}

// processes returns the IDs of the command and its descendants, even if they are orphans.
func (r *backupRead) processes() (pids []int) {
	for _, path := range testkit.Value(filepath.Glob("/proc/[0-9]*/environ"))(r.t) {
		environ, _ := os.ReadFile(path) // The process may have exited.
		if slices.Contains(strings.Split(string(environ), "\x00"), "TMPDIR="+r.temp) {
			pids = append(pids, testkit.Value(strconv.Atoi(filepath.Base(filepath.Dir(path))))(r.t))
		}
	}
	return pids
}

// awaitPlaintext waits until a process has written to a temporary file, and returns that process.
func (r *backupRead) awaitPlaintext() (writer int) {
	r.t.Helper()
	testkit.Eventually(r.t, "a part of the database is decrypted", func() bool {
		for _, writer = range r.processes() {
			for _, fd := range testkit.Value(filepath.Glob("/proc/" + strconv.Itoa(writer) + "/fd/*"))(r.t) {
				name, _ := os.Readlink(fd) // The file may have been closed.
				if info, err := os.Stat(fd); err == nil && info.Mode().IsRegular() && info.Size() > 0 && strings.HasPrefix(name, r.temp) {
					return true
				}
			}
		}
		return false
	})
	return writer
}

// wantNothingLeft waits for the command, and checks that no process and no file remains.
func (r *backupRead) wantNothingLeft(succeeds bool) {
	r.t.Helper()
	if err := r.Wait(); (err == nil) != succeeds {
		r.t.Errorf("the command's error is %v: %s", err, &r.output)
	}
	if left := r.processes(); len(left) > 0 {
		r.t.Errorf("the processes %v remain", left)
	}
	if left := testkit.Value(os.ReadDir(r.temp))(r.t); len(left) > 0 {
		r.t.Errorf("the files %v remain", left)
	}
}

// serveStallingBucket serves a directory as an S3 bucket in which the last bytes of a snapshot never arrive, and
// returns the bucket's URL.
func serveStallingBucket(t *testing.T, dir string) string {
	type object struct {
		Key  string
		Size int64
	}
	type folder struct{ Prefix string }
	list := func(w http.ResponseWriter, prefix, delimiter string) error {
		var result struct {
			XMLName        xml.Name `xml:"ListBucketResult"`
			Contents       []object
			CommonPrefixes []folder
		}
		err := fs.WalkDir(os.DirFS(dir), ".", func(name string, entry fs.DirEntry, err error) error {
			if err != nil || name == "." || !strings.HasPrefix(name, prefix) {
				return err
			}
			info, err := entry.Info()
			if err == nil && !entry.IsDir() {
				result.Contents = append(result.Contents, object{name, info.Size()})
			} else if err == nil && delimiter != "" {
				result.CommonPrefixes = append(result.CommonPrefixes, folder{name + "/"})
				return fs.SkipDir
			}
			return err
		})
		if err != nil {
			return err
		}
		return xml.NewEncoder(w).Encode(result)
	}
	files := http.StripPrefix("/bucket", http.FileServer(http.Dir(dir)))
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if query := r.URL.Query(); query.Has("list-type") {
			if err := list(w, query.Get("prefix"), query.Get("delimiter")); err != nil {
				t.Error(err)
			}
			return
		}
		if resumes := r.Header.Get("Range"); resumes != "" && !strings.HasPrefix(resumes, "bytes=0-") {
			<-r.Context().Done()
			return
		}
		response := httptest.NewRecorder()
		files.ServeHTTP(response, r)
		maps.Copy(w.Header(), response.Header())
		w.WriteHeader(response.Code)
		if body := response.Body.Bytes(); len(body) < stallAfter {
			w.Write(body)
		} else {
			w.Write(body[:stallAfter])
			<-r.Context().Done()
		}
	}))
	t.Cleanup(func() { server.Config.Close() }) // Close would wait for the stalled responses.
	return "s3://bucket?region=test&endpoint=" + server.URL
}

// stallAfter is the number of bytes of an object that serveStallingBucket sends.
const stallAfter = 3 << 20

func TestReadingAnEncryptedBackupLeavesNoProcessAndNoFile(t *testing.T) {
	t.Parallel()
	m := oracle.Start(t, oracle.Kvd(t), oracle.Options{})
	client := m.Client()
	for i := range stallAfter>>20 + 2 {
		incompressible := make([]byte, 1<<20)
		rand.Read(incompressible)
		testkit.Value(client.Put(t.Context(), strconv.Itoa(i), string(incompressible)))(t)
	}
	revision := testkit.Value(client.Put(t.Context(), "secret", "plaintext"))(t).Header.Revision
	m.Stop()
	dir, keyFile := t.TempDir(), filepath.Join(t.TempDir(), "key")
	testkit.Must(t, os.WriteFile(keyFile, []byte(strings.Repeat("ab", 32)), 0o600))
	target, key := "--backup=file://"+dir, "--backup-key-file="+keyFile
	m.Args = append(m.Args, target, key, "--backup-verify=false")
	m.Restart()
	waitBackup(t, nil, "file://"+dir, revision, key)
	m.Stop()

	t.Run("success", func(t *testing.T) {
		r := startBackupRead(t, target, key)
		r.wantNothingLeft(true)
		testkit.Contains(t, r.output.String(), "plaintext")
	})
	t.Run("error", func(t *testing.T) { // Only the restored database shows that the revision is too high.
		r := startBackupRead(t, target, key, "--rev=1000")
		r.wantNothingLeft(false)
		testkit.Contains(t, r.output.String(), "future revision")
	})
	stalling := "--backup=" + serveStallingBucket(t, dir)
	for name, signal := range map[string]syscall.Signal{"SIGINT": syscall.SIGINT, "SIGTERM": syscall.SIGTERM, "SIGKILL": syscall.SIGKILL} {
		t.Run(name+" to kvctl", func(t *testing.T) {
			r := startBackupRead(t, stalling, key)
			r.awaitPlaintext()
			testkit.Must(t, r.Process.Signal(signal))
			testkit.Eventually(t, "the processes exit", func() bool { return len(r.processes()) == 0 })
			r.wantNothingLeft(false)
		})
	}
	t.Run("SIGKILL to kvd", func(t *testing.T) {
		r := startBackupRead(t, stalling, key)
		testkit.Must(t, syscall.Kill(r.awaitPlaintext(), syscall.SIGKILL))
		testkit.Eventually(t, "the processes exit", func() bool { return len(r.processes()) == 0 })
		r.wantNothingLeft(false)
	})
}
