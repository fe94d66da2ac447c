package daemon

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/config"
	"kvd/internal/logging"
	"kvd/internal/systemd"
	"kvd/internal/testkit"
)

func TestFailedCheckIsReportedUntilItIsRepaired(t *testing.T) {
	dir := t.TempDir()
	t.Setenv("RUNTIME_DIRECTORY", dir)
	t.Setenv("NOTIFY_SOCKET", filepath.Join(dir, "notify"))
	const file, dropIn, unknown = "kvd.toml", "kvd.toml.d/a.toml", "the unit cannot be checked"
	testkit.Must(t, os.Mkdir(filepath.Join(dir, "kvd.toml.d"), 0o700))
	testkit.Must(t, os.WriteFile(filepath.Join(dir, file), nil, 0o600))
	load := func() (*config.Config, error) {
		return config.Load([]string{"--config-file=" + filepath.Join(dir, file), "--data-dir=" + dir + "/data"}, nil, os.ReadFile)
	}
	synctest.Test(t, func(t *testing.T) {
		var verdict atomic.Value
		m := newConfigMonitor(Inputs{
			Config: testkit.Value(load())(t), LoadConfig: load, Logger: logging.To(newRecords()), Notifier: systemd.NewNotifier(),
			UnitVerdict: func(context.Context) (string, error) {
				if verdict.Load() == unknown {
					return "", errors.New(unknown)
				}
				return verdict.Load().(string), nil
			},
		}, prometheus.NewRegistry())
		go m.run(t.Context())
		for _, step := range []struct{ name, file, text, verdict, want string }{
			{"a valid edit", file, "max-wals = 7", "is not requested", ""},
			{"a typo", file, "max-walls = 7", unknown, "kvd.toml:1:1: max-walls: unknown option"},
			{"a second fault in the unit", file, "", "fault: KVD_NAME", "fails: KVD_NAME"},
			{"its repair", file, "", unknown, ""},
			{"a missing key", dropIn, "peer-cert-file = '/none'\npeer-key-file = '/none'", unknown, "a.toml:1:1: peer-cert-file"},
			{"the unit provides it", "", "", "", ""},
			{"a new address", dropIn, "listen-metrics-urls = 'http://127.0.0.1:1'", "fault: in use", "fails: in use"},
			{"the old address", dropIn, "", unknown, ""},
			{"a failed upgrade check", upgradeReport, "Error: status 243", unknown, "cannot be repeated"},
			{"another cause", "", "", "fault: quota", "fails: quota"},
			{"its repair", "", "", "", ""},
			{"an edit that only the new version rejects", file, "max-wals = 8", "fault: max-wals", "fails: max-wals"},
		} {
			verdict.Store(step.verdict)
			if step.file != "" {
				testkit.Must(t, os.WriteFile(filepath.Join(dir, step.file), []byte(step.text), 0o600))
			}
			time.Sleep(2 * recheckInterval)
			synctest.Wait()
			if got := m.symptoms(); (got == nil) != (step.want == "") || !strings.Contains(fmt.Sprint(got), step.want) {
				t.Fatalf("%s: got %v, want %q", step.name, got, step.want)
			}
		}
	})
}

func TestAFailedCheckIsReportedWithoutItsValues(t *testing.T) {
	const output = "warning: a\nfault: kvd.toml:1:1: backup: invalid value \"a; \\\"b\": s3://key:secret@host is bad; fix it\nfault: c"
	const want = "the configuration check fails: kvd.toml:1:1: backup: invalid value …: … is bad"
	if p := failedCheck(output); p.Args["cause"] != want || !strings.HasSuffix(p.Text, want) {
		t.Errorf("%+v", p)
	}
}
