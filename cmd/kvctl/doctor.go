package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/prose"
	"kvd/internal/base/terminal"
	"kvd/internal/client/subprocess"
	"kvd/internal/client/support"
	"kvd/internal/doctor"
	"kvd/internal/health/remedy"
)

func newDoctorCommand(p *program) *cobra.Command {
	return &cobra.Command{
		Use:   "doctor",
		Short: "Diagnoses cluster problems and suggests fixes",
		Long: `Checks the cluster for problems and suggests a fix for each one. It changes nothing.

The checks cover quorum and leadership, connectivity between members, replication lag,
hung and slow disks, latency, clocks, versions, alarms, free space, role limits,
compaction, data consistency, backups, certificates and their signers, access control,
advertised addresses, and endpoints that belong to different clusters.

Root causes are listed first. The problems that follow from each cause are summarized on
one line. Use -w table or -w json to list every finding. In JSON, a consequence follows
its cause and has a "caused_by" field.

The exit code is 1 if any problem is found. Warnings alone exit with 0. If authentication
is enabled, use a user with the root role; other users may get incomplete results.`,
		GroupID: groupCluster,
		Run:     p.runInSession(runDoctor, diagnosis{}),
	}
}

func runDoctor(s *session, _ *cobra.Command) error {
	ctx, cancel := cli.InterruptContext()
	defer cancel()
	client := s.silenceLog().DoctorClient()
	findings, err := s.examine(ctx, client)
	if _, missing := os.Stat(s.Socket()); missing != nil || err != nil { // A running member has no pending recovery.
		findings = append(findings, s.pendingRecoveries(ctx)...)
	}
	d := newDiagnosis(findings, s.shell)
	if err != nil {
		for _, f := range d {
			s.warnf("Warning: %s; %s\n", f.Found, f.Remedy)
		}
		return err
	}
	if ctx.Err() != nil { // canceled requests would be reported as failures
		return cli.Failf(cli.ExitInterrupted, "interrupted")
	}
	if err := s.print(d); err != nil {
		return err
	}
	if d.count(doctor.Problem) > 0 {
		return &cli.Error{Code: cli.ExitError}
	}
	return nil
}

// examine surveys and examines the cluster. That no endpoint responds is a finding too.
func (s *session) examine(ctx context.Context, client *doctor.Client) ([]doctor.Finding, error) {
	v, err := s.survey(ctx, client)
	if err == nil {
		defer s.bar("comparing the members' data", 0, nil).Clear()
		return doctor.Examine(ctx, client, v, doctor.Options{Hashes: true, CertificateFile: s.globals.cert}), nil
	}
	if !errors.Is(err, context.DeadlineExceeded) || s.LogsIn() && len(s.connectionRemedy(err)) == 0 { // explainLogin knows more.
		return nil, err
	}
	return []doctor.Finding{{
		Severity: doctor.Problem, Check: "endpoints", Found: "cannot query a member at " + s.endpointList(),
		Remedy: remedy.New(s.explainTimeout(ctx, err), remedy.Then, "On the member's host, ", remedy.Logs(), " shows what it last did",
			remedy.Then, "To examine the rest of the cluster, run ", remedy.Command("kvctl doctor"), " on another member's host"),
	}}, nil
}

func (s *session) pendingRecoveries(ctx context.Context) []doctor.Finding {
	o := &support.Options{FindKvd: subprocess.FindKvd}
	if file := s.getenv("KVD_CONFIG_FILE"); file != "" {
		o.ConfigFiles = []string{file}
	}
	return support.PendingRecoveries(ctx, o)
}

// diagnosis is the view of the doctor's findings.
type diagnosis []finding

// finding is a finding whose remedy has been rendered.
type finding struct {
	doctor.Finding
	Remedy string   `json:"remedy,omitempty"`
	words  []string // of Remedy, escaped
}

func newDiagnosis(findings []doctor.Finding, shell remedy.Shell) (d diagnosis) {
	for _, f := range findings {
		words := f.Remedy.Words(shell)
		for i := range words {
			words[i] = escaped(words[i])
		}
		d = append(d, finding{f, f.Remedy.Render(shell, ""), words})
	}
	return d
}

// count returns the number of findings with severity s, excluding consequences. This cannot hide
// all problems, because only a problem can cause another problem.
func (d diagnosis) count(s doctor.Severity) (n int) {
	for _, f := range d {
		if f.Severity == s && f.CausedBy == "" {
			n++
		}
	}
	return n
}

func (d diagnosis) table() (header []string, rows [][]string) {
	for _, f := range d {
		rows = append(rows, []string{string(f.Severity), f.Check, escaped(f.Found), escaped(f.Remedy)})
	}
	return []string{"severity", "check", "found", "remedy"}, rows
}

func (d diagnosis) simple(out *outputBuffer) {
	const indent = 23
	width := 76 // columns available for a remedy
	if out.width > 0 {
		width = min(width, out.width-indent-1)
	}
	for i, f := range d {
		if f.CausedBy != "" {
			continue
		}
		out.wrapped(fmt.Sprintf("%-8s %-12s ", f.Severity, f.Check), f.Found)
		if text := d[i+1:].leadingConsequences(); text != "" {
			out.wrapped(strings.Repeat(" ", indent-1), text)
		}
		for i, line := range prose.Fill(f.words, width) {
			out.linef("%*s%s", indent, []string{"-> ", ""}[min(i, 1)], line)
		}
	}
	out.linef("\n%s, %s, %d checks passed",
		prose.Plural(d.count(doctor.Problem), "problem"), prose.Plural(d.count(doctor.Warning), "warning"), d.count(doctor.OK))
}

// leadingConsequences summarizes the consequences at the start of d. It returns "" if there are
// none.
func (d diagnosis) leadingConsequences() string {
	const maxShown = 3
	var found []string
	for _, f := range d {
		if f.CausedBy == "" {
			break
		}
		found = append(found, f.Found)
	}
	if len(found) == 0 {
		return ""
	}
	if len(found) > maxShown {
		found = append(found[:maxShown], fmt.Sprintf("%d more (-w table)", len(found)-maxShown))
	}
	return "consequences: " + strings.Join(found, "; ")
}

// wrapped prints a label followed by text, which may be untrusted. On a terminal the text wraps to
// the terminal's width. Otherwise it stays on one line.
func (out *outputBuffer) wrapped(label, text string) {
	if out.width == 0 {
		out.line(label + escaped(text))
		return
	}
	for _, line := range prose.Wrap(escaped(text), out.width-len(label)) {
		out.line(label + line)
		label = strings.Repeat(" ", len(label))
	}
}

// escaped escapes all control characters in untrusted text, including newlines.
func escaped(text string) string { return terminal.EscapeControls(text, "") }
