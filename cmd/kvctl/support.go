package main

import (
	"context"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd"
	"kvd/cmd/internal/cli"
	"kvd/internal/base/atomicfile"
	"kvd/internal/base/prose"
	"kvd/internal/base/terminal/progress"
	"kvd/internal/client/subprocess"
	"kvd/internal/client/support"
	"kvd/internal/doctor"
	"kvd/internal/health/remedy"
)

// supportOptions holds the flags of "support".
type supportOptions struct {
	output  string
	configs []string
}

type supportOutput struct {
	File    string `json:"file"`
	Bytes   int64  `json:"bytes"`
	Missing int    `json:"missing_parts"`
}

func newSupportCommand(p *program) *cobra.Command {
	var o supportOptions
	cmd := &cobra.Command{
		Use:   "support [options]",
		Short: "Collects a support bundle for a bug report",
		Long: `Collects diagnostics into a support bundle named kvd-support-TIME.tar.gz. If possible, run
it as root on a member's host. One endpoint is enough, because kvctl discovers the other
members through it.

From each endpoint, the bundle includes the version, status, member list, alarms, health
checks and metrics. From this host, it includes system information, non-default kvd
settings, the state of kvd's systemd units and their recent journal entries. It also
includes the findings of "kvctl doctor", except for the data consistency check.

Stored keys and values, passwords, tokens and private keys are redacted. The names and
addresses of members and hosts remain visible. The CONTENTS file in the bundle lists
anything that could not be collected. The bundle is at most 20 MB.`,
		Example: `  kvctl support
  kvctl support --endpoints=https://10.0.0.1:2379 --cacert=ca.crt -o /tmp/report.tar.gz
  kvctl support -o - | ssh admin@desk 'cat > report.tar.gz'`,
		GroupID: groupCluster,
		Run:     p.runInSession(o.run),
	}
	fs := cmd.Flags()
	fs.StringVarP(&o.output, "output", "o", "",
		"file or directory to write to, or - for standard output (default: kvd-support-TIME.tar.gz)")
	fs.StringSliceVar(&o.configs, "config-file", nil, "configuration file of a member on this host (default: /etc/kvd/*.toml)")
	cmd.SetFlagErrorFunc(suggestFlag)
	return cmd
}

func (o *supportOptions) run(s *session, _ *cobra.Command) error {
	s.silenceLog()
	start := time.Now().UTC()
	name := "kvd-support-" + start.Format("20060102T150405Z")
	to, err := openSupportOutput(s, o.output, name+".tar.gz")
	if err != nil {
		return err
	}
	defer to.Discard()
	ctx, cancel := hangUpContext()
	defer cancel()

	a := o.collect(ctx, s, name, start)
	if ctx.Err() != nil {
		return cli.Failf(cli.ExitInterrupted, "interrupted; nothing was saved")
	}
	size, err := a.WriteTo(to)
	if err != nil {
		return cli.Fail(cli.ExitIO, err)
	}
	if err := to.Commit(); err != nil {
		return cli.Fail(cli.ExitIO, err)
	}
	collected, missing := a.Count()
	text := fmt.Sprintf("Saved %s: %s, %s", to.Path, humanize.Bytes(uint64(size)), prose.Plural(collected, "part"))
	if missing > 0 {
		text += fmt.Sprintf("; %d could not be collected (see CONTENTS in the archive)", missing)
	}
	if to.Stream { // standard output may be carrying the archive
		s.warnf("%s\n", text)
	} else if err := s.printResult(supportOutput{to.Path, size, missing}, "%s", text); err != nil {
		return err
	}
	if err := a.PermissionError(); err != nil {
		s.printHint(s.hint(err))
	}
	return nil
}

// collect builds the support bundle and shows its progress.
func (o *supportOptions) collect(ctx context.Context, s *session, name string, start time.Time) *support.Archive {
	bar := s.bar("collecting", 0, progress.Count("parts"))
	defer bar.Clear()
	release, commit := kvd.Release(version, commit)
	_, password, _ := strings.Cut(s.globals.user, ":")
	return support.Collect(ctx, &support.Options{
		Name: name, Time: start, Release: release, Commit: commit,
		Endpoints: s.Spec.Endpoints,
		Timeout:   s.Timeout,
		Survey:    func(ctx context.Context) (support.Survey, error) { return surveyForSupport(ctx, s) },
		Connect: func(endpoint string) support.Endpoint {
			s := s.PerEndpoint()(endpoint)
			return support.Endpoint{Transport: s.Transport, Dial: func() (*clientv3.Client, error) { return s.Dial(s.Logger, endpoint) }}
		},
		ConfigFiles: o.configs,
		FindKvd:     subprocess.FindKvd,
		Secrets:     []string{s.globals.password, s.globals.token, password},
		Progress:    func() { bar.Add(1) },
	})
}

// surveyForSupport renders the output of "kvctl status" and "kvctl doctor".
func surveyForSupport(ctx context.Context, s *session) (survey support.Survey, err error) {
	client := s.DoctorClient()
	v, err := s.survey(ctx, client)
	if err != nil {
		return survey, err
	}
	for _, m := range v.Members {
		survey.ClientURLs = append(survey.ClientURLs, m.GetClientURLs()...)
	}
	var status, findings outputBuffer
	clusterView{v}.simple(&status)
	newDiagnosis(doctor.Examine(ctx, client, v, doctor.Options{CertificateFile: s.globals.cert}),
		remedy.Shell{Supervisor: s.shell.Supervisor}).simple(&findings)
	survey.Status, survey.Doctor = status.Bytes(), findings.Bytes()
	return survey, nil
}

// hangUpContext is like cli.InterruptContext, but is also canceled by SIGHUP unless that signal is
// ignored, as it is under nohup.
func hangUpContext() (context.Context, context.CancelFunc) {
	signals := []os.Signal{syscall.SIGINT, syscall.SIGTERM}
	if !signal.Ignored(syscall.SIGHUP) {
		signals = append(signals, syscall.SIGHUP)
	}
	return signal.NotifyContext(context.Background(), signals...)
}

// openSupportOutput opens the output file. It is called before collection starts, so that an
// unwritable path fails immediately. If name is empty or a directory, the file is called
// defaultName.
func openSupportOutput(s *session, name, defaultName string) (*atomicfile.File, error) {
	path, err := s.program.outputPath(name)
	if err != nil {
		return nil, err
	}
	if info, err := os.Stat(path); path == "" || err == nil && info.IsDir() {
		path = filepath.Join(path, defaultName)
	}
	to, err := atomicfile.Create(path, atomicfile.Options{Stdout: s.out})
	if err != nil {
		return nil, cli.Fail(cli.ExitIO, err)
	}
	return to, nil
}
