package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"kvd/internal/client/txnsyntax"
	"kvd/internal/testkit"
)

// serverTimeout is the time limit for a start or a command. It is long because up to forty servers
// share the machine.
const serverTimeout = 5 * time.Minute

// TestKvctlMatchesEtcdctlAgainstBothServers runs the same command lines with each combination of etcdctl or kvctl and etcd
// or kvd, and compares the output and exit codes. Each combination has its own single-member
// cluster. The members have the same IDs, because they advertise the same peer address.
//
// Starting etcdctl takes most of the time, so only the long run combines it with kvd. The other
// three combinations cover both of kvd's programs, and test/compat runs etcdctl against kvd.
func TestKvctlMatchesEtcdctlAgainstBothServers(t *testing.T) {
	testkit.Slow(t)
	t.Parallel()
	etcd, etcdctl := os.Getenv("KVD_TEST_ETCD"), os.Getenv("KVD_TEST_ETCDCTL")
	if etcd == "" || etcdctl == "" {
		t.Skip("KVD_TEST_ETCD and KVD_TEST_ETCDCTL do not name an etcd and an etcdctl 3.7.5 to compare with")
	}
	self := testkit.Value(os.Executable())(t)
	kvd := filepath.Join(t.TempDir(), "kvd")
	// with the same tags as "make test"
	testkit.Output(t, "go", "build", "-tags=invariants", "-ldflags=-s -w", "-o", kvd, "../kvd")
	for name, script := range compatScripts() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			all := []*twin{
				{name: "etcdctl with etcd", binary: etcdctl, prefix: "ETCDCTL_"},
				{name: "kvctl with etcd", binary: self, prefix: "KVCTL_", env: []string{asKvctl + "=1"}},
				{name: "kvctl with kvd", kvd: true, binary: self, prefix: "KVCTL_", env: []string{asKvctl + "=1"}},
			}
			if testkit.IsLong() {
				all = append(all, &twin{name: "etcdctl with kvd", kvd: true, binary: etcdctl, prefix: "ETCDCTL_"})
			}
			for _, w := range all {
				if w.kvd {
					w.member = startServer(t, kvd, "--config-file=/dev/null")
				} else {
					w.member = startServer(t, etcd, "--logger=zap", "--log-outputs=stderr")
				}
			}
			for _, s := range script {
				for _, line := range s.lines() {
					if s.prepare != nil {
						for _, w := range all {
							if !w.kvd || !s.etcdOnly {
								s.prepare(t, w.member.client)
							}
						}
						continue
					}
					differ := compareTwins(t, all, line, s)
					// Retry, because the member may have written between the two requests. A real
					// difference between the programs persists.
					for range 5 {
						if s.shared && len(differ) > 0 {
							differ = compareTwins(t, all, line, s)
						}
					}
					for _, longer := range retryTimeouts {
						if len(differ) > 0 && hurry.MatchString(line) {
							differ = compareTwins(t, all, hurry.ReplaceAllString(line, longer), s)
						}
					}
					for _, d := range differ {
						t.Error(d)
					}
				}
			}
		})
	}
}

// compareTwins runs a line on all twins concurrently, and returns the differences between each
// one's output and the first one's.
func compareTwins(t *testing.T, all []*twin, line string, s step) (differ []string) {
	t.Helper()
	type end struct {
		result
		files []string
		err   error
	}
	ends := make([]end, len(all))
	var running sync.WaitGroup
	for i, w := range all {
		if w.kvd && s.etcdOnly {
			continue
		}
		m := w.member
		if s.shared && !w.kvd { // Use one member for both programs, because this output differs between members.
			m = all[0].member
		}
		running.Go(func() { ends[i].result, ends[i].files, ends[i].err = w.run(t, m, line, s) })
	}
	running.Wait()
	for i, w := range all {
		want, got := ends[0], ends[i]
		if got.err != nil {
			t.Fatalf("%s: %s: %v", line, w.name, got.err)
		}
		if w.kvd && s.etcdOnly {
			continue
		}
		want.errs, got.errs = rewordFlagErrors(want.errs), rewordFlagErrors(got.errs)
		if w.kvd && s.shared { // Mask numbers that differ between the two servers.
			for _, text := range []*string{&want.out, &got.out, &want.errs, &got.errs} {
				*text = anyNumber.ReplaceAllString(*text, "N")
			}
		}
		if want.result != got.result {
			differ = append(differ, fmt.Sprintf("%s (environment %q, input %q)\n--- %s: exit %d\n%s%s--- %s: exit %d\n%s%s",
				line, s.env, s.input, all[0].name, want.code, want.out, want.errs, w.name, got.code, got.out, got.errs))
		}
		if !slices.Equal(want.files, got.files) {
			differ = append(differ, fmt.Sprintf("%s: %s leaves %q, %s leaves %q", line, all[0].name, want.files, w.name, got.files))
		}
	}
	return differ
}

// anyNumber matches a number with its unit, or an ID, and the padding of its table cell.
var anyNumber = regexp.MustCompile(`[─ ]*\b([0-9a-f]{13,16}\b|\d+(\.\d+)?( [kMG]?B|%)?)[─ ]*`)

// twin is one of the two programs, with the member it talks to.
type twin struct {
	name   string
	kvd    bool // whether its member is kvd rather than etcd
	binary string
	prefix string // the prefix of its environment variables
	env    []string
	member *member
}

// member is one server.
type member struct {
	addr   string
	client *clientv3.Client
}

// other returns the ID of a member that was added but not started.
func (m *member) other(ctx context.Context) (string, error) {
	list, err := m.client.MemberList(ctx)
	if err != nil {
		return "", err
	}
	for _, one := range list.Members {
		if one.GetName() == "" {
			return strconv.FormatUint(one.GetID(), 16), nil
		}
	}
	return "", nil
}

// run runs the program with line. It returns the output, with the parts that vary between runs
// masked, and the files that the program created.
func (w *twin) run(t *testing.T, m *member, line string, s step) (result, []string, error) {
	ctx, cancel := context.WithTimeout(t.Context(), serverTimeout)
	defer cancel()
	var other string
	if strings.Contains(line, "{other}") {
		var err error
		if other, err = m.other(ctx); err != nil {
			return result{}, nil, err
		}
	}
	words, err := txnsyntax.SplitWords(strings.ReplaceAll(line, "{other}", other))
	if err != nil {
		return result{}, nil, err
	}
	environ := w.environ(m, line, s)
	if textDespiteJSON.MatchString(line) {
		environ = append(environ, "NAME=etcdctl")
	}
	var ran result
	var files []string
	// This command creates no file in its working directory.
	if w.env != nil && s.until == "" && !strings.Contains(line, "snapshot") {
		ran = runWith(environ, s.input, words)
	} else if ran, files, err = w.start(ctx, t.TempDir(), environ, words, s); err != nil {
		return result{}, nil, err
	}
	hide := func(text string) string {
		text = strings.ReplaceAll(text, m.addr, "MEMBER")
		if strings.Contains(line, "{other}") {
			text = strings.ReplaceAll(text, other, "OTHER")
		}
		for _, r := range s.hide {
			mark := "…"
			if strings.HasSuffix(r, `\n`) { // whole lines, which may be absent
				mark = ""
			}
			text = regexp.MustCompile(r).ReplaceAllString(text, mark)
		}
		if s.unordered {
			text = strings.Join(slices.Sorted(strings.Lines(text)), "")
		}
		return maskDurations(text)
	}
	return result{hide(ran.out), hide(etcdctlToKvctl.Replace(plainErrors(ran.errs))), ran.code}, files, nil
}

// environ returns the program's environment.
func (w *twin) environ(m *member, line string, s step) []string {
	// Checking a password is slow on a busy machine.
	environ := []string{"PATH=" + os.Getenv("PATH"), w.prefix + "DIAL_TIMEOUT=20s"}
	if !strings.Contains(line, "--command-timeout") {
		environ = append(environ, w.prefix+"COMMAND_TIMEOUT=30s")
	}
	given := strings.Contains(line, "--endpoints")
	for _, e := range s.env {
		environ = append(environ, strings.ReplaceAll(e, "KVCTL_", w.prefix))
		given = given || strings.Contains(e, "_ENDPOINTS=")
	}
	if !given {
		environ = append(environ, w.prefix+"ENDPOINTS="+m.addr)
	}
	return environ
}

// start runs the program as a process in dir, and also returns the files that it created there.
func (w *twin) start(ctx context.Context, dir string, environ, words []string, s step) (result, []string, error) {
	cmd := exec.CommandContext(ctx, w.binary, words...)
	cmd.Dir = dir
	if slices.Contains(environ, "NAME=etcdctl") {
		cmd.Args[0] = "etcdctl"
	}
	cmd.Env = slices.Concat(environ, w.env, quickStart())
	var out, errs testkit.Log
	cmd.Stdout, cmd.Stderr = &out, &errs
	stdin, err := cmd.StdinPipe()
	if err != nil {
		return result{}, nil, err
	}
	if err := cmd.Start(); err != nil {
		return result{}, nil, err
	}
	if s.until == "" {
		_, _ = io.WriteString(stdin, s.input) // It may have exited without reading.
		stdin.Close()
	} else { // The program does not exit on its own.
		for l := range strings.Lines(s.input) {
			word, isWait := strings.CutPrefix(l, "wait ")
			if isWait {
				err = awaitOutput(&out, strings.TrimSuffix(word, "\n"))
			} else {
				_, err = io.WriteString(stdin, l)
			}
			if err != nil {
				break
			}
		}
		if err == nil {
			err = awaitOutput(&out, s.until)
		}
		_ = cmd.Process.Kill() // It may have exited already.
		if err != nil {
			_ = cmd.Wait() // It was killed.
			return result{}, nil, fmt.Errorf("%w\n%s", err, &errs)
		}
	}
	err = cmd.Wait()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		return result{}, nil, err
	}
	files, err := filepath.Glob(filepath.Join(cmd.Dir, "*"))
	if err != nil {
		return result{}, nil, err
	}
	for i, f := range files {
		info, err := os.Stat(f)
		if err != nil {
			return result{}, nil, err
		}
		files[i] = fmt.Sprintf("%s %v", filepath.Base(f), info.Mode())
	}
	return result{out.String(), errs.String(), cmd.ProcessState.ExitCode()}, files, nil
}

// awaitOutput waits until out contains text, which may span several lines.
func awaitOutput(out *testkit.Log, text string) error {
	return testkit.RetryFor(serverTimeout, func(context.Context) error {
		if !strings.Contains(out.String(), text) {
			return fmt.Errorf("no %q in the output:\n%s", text, out)
		}
		return nil
	})
}

// startServer runs etcd or kvd on free ports until the test ends.
func startServer(t *testing.T, binary string, flags ...string) *member {
	t.Helper()
	dir := t.TempDir()
	m := &member{addr: testkit.FreeAddress(t)}
	logs := testkit.Value(os.Create(filepath.Join(dir, "log")))(t)
	const claimed = "http://127.0.0.1:1" // The IDs derive from this URL, which is never dialed.
	cmd := exec.Command(binary, append(flags,
		"--name=default", "--data-dir="+filepath.Join(dir, "data"),
		"--listen-client-urls=http://"+m.addr, "--advertise-client-urls=http://"+m.addr,
		"--listen-peer-urls=http://"+testkit.FreeAddress(t), "--initial-advertise-peer-urls="+claimed,
		"--initial-cluster=default="+claimed, "--bcrypt-cost=4", "--unsafe-no-fsync",
	)...)
	// No variable configures the server. It uses less CPU time with a single processor.
	cmd.Env = []string{"PATH=" + os.Getenv("PATH"), "HOME=" + dir, "GOMAXPROCS=1"}
	cmd.Stdout, cmd.Stderr = logs, logs
	testkit.Must(t, cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Process.Kill() // It may have exited already.
		_ = cmd.Wait()
		logs.Close()
		if text, err := os.ReadFile(logs.Name()); err == nil && t.Failed() {
			t.Logf("the last of %s's log:\n%s", m.addr, text[max(0, len(text)-2000):])
		}
	})
	m.client = testkit.Value(clientv3.New(clientv3.Config{Endpoints: []string{m.addr}, Logger: zap.NewNop()}))(t)
	t.Cleanup(func() { m.client.Close() })
	testkit.Must(t, testkit.RetryFor(serverTimeout, func(ctx context.Context) error {
		status, err := m.client.Status(ctx, m.addr)
		if err == nil && (status.StorageVersion == "" || !strings.HasPrefix(status.Version, status.StorageVersion[:3])) {
			return errors.New("the server's first own entries are not in its log yet")
		}
		return err
	}))
	return m
}
