package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/parallel"
	"kvd/internal/base/prose"
	"kvd/internal/base/table"
	"kvd/internal/base/terminal/progress"
	"kvd/internal/client/apiclient"
	"kvd/internal/client/browse"
	"kvd/internal/limit/usage"
)

// endpointUsage holds the usage report of one endpoint, or the error that prevented it.
type endpointUsage struct {
	Endpoint string `json:"endpoint"`
	*usage.Report
	Error string `json:"error,omitempty"`
	err   error
}

func runTopUsers(p *program, cmd *cobra.Command, o *topOptions) error {
	s, err := p.prepare(cmd, usageView{})
	if err != nil {
		return err
	}
	endpoints, err := s.silenceLog().targetEndpoints(cmd)
	if err != nil {
		return err
	}
	ctx, cancel := cli.InterruptContext()
	defer cancel()
	connectorFor := s.PerEndpoint()
	a := usageView{topOptions: o}
	a.endpoints = parallel.Map(endpoints, func(endpoint string) endpointUsage {
		e := endpointUsage{Endpoint: endpoint}
		e.Report, e.err = sampleUsage(ctx, connectorFor(endpoint), endpoint, o.duration)
		if e.err != nil {
			e.Error = e.err.Error()
		}
		return e
	})
	var failure error
	for _, e := range a.endpoints {
		if e.err == nil {
			continue
		}
		s.warnf("Skipping endpoint %s: %v\n", e.Endpoint, e.err)
		if !errors.Is(e.err, apiclient.ErrNoUsage) || len(a.reports()) == 0 {
			// the error was already printed
			failure = &cli.Error{Code: cli.ExitError, Hint: s.withEndpoints([]string{e.Endpoint}).maintenanceHint(e.err)}
		}
	}
	if len(a.reports()) == 0 {
		return failure
	}
	return errors.Join(p.print(a), failure)
}

// sampleUsage connects to one endpoint and calls apiclient.SampleUsage.
func sampleUsage(ctx context.Context, s *apiclient.Connector, endpoint string, period time.Duration) (*usage.Report, error) {
	c, err := s.Dial(s.Logger, endpoint)
	if err != nil {
		return nil, err
	}
	defer closeClient(c)
	return apiclient.SampleUsage(ctx, c, period, s.Timeout)
}

// usageView is the view of "top --users".
type usageView struct {
	*topOptions
	endpoints []endpointUsage
}

// reports returns one report per member, even if several endpoints lead to the same member.
func (v usageView) reports() (all []usage.Report) {
	for _, e := range v.endpoints {
		if e.Report != nil && !slices.ContainsFunc(all, func(r usage.Report) bool { return r.Member == e.Member }) {
			all = append(all, *e.Report)
		}
	}
	return all
}

func (v usageView) table() (header []string, rows [][]string) {
	header = []string{"CALLER", "CALLS", "IN", "OUT", "BUSY", "CONNECTIONS", "WATCHES", "LEASES", "MEMORY"}
	reports := v.reports()
	seconds := 1.0
	if v.duration > 0 {
		copy(header[1:], []string{"CALLS/S", "IN/S", "OUT/S", "BUSY/S"})
		seconds = 0
		for _, r := range reports {
			seconds = max(seconds, r.Seconds)
		}
	}
	callers := usage.Sum(reports)
	for _, c := range callers[:min(len(callers), v.count)] {
		name := "user " + browse.Escape(c.User)
		if c.User == "" {
			name = "host " + browse.Escape(c.Host)
		}
		bytes := func(n int64) string { return progress.Bytes().Text(int64(float64(n) / seconds)) }
		busy := time.Duration(c.BusySeconds / seconds * float64(time.Second))
		rows = append(rows, []string{
			name, humanize.CommafWithDigits(float64(c.Calls)/seconds, 1), bytes(c.ReceivedBytes), bytes(c.SentBytes),
			busy.Round(100 * time.Microsecond).String(),
			humanize.Comma(c.Connections), humanize.Comma(c.Watches), humanize.Comma(c.Leases), progress.Bytes().Text(c.MemoryBytes),
		})
	}
	return header, rows
}

func (v usageView) simple(out *outputBuffer) {
	when := "since startup"
	if v.duration > 0 {
		when = fmt.Sprint("watched for ", time.Duration(v.reports()[0].Seconds*float64(time.Second)).Round(100*time.Millisecond))
	}
	out.linef("Busiest callers of %s, %s:", prose.Plural(len(v.reports()), "member"), when)
	header, rows := v.table()
	out.WriteString(table.AlignColumns(append([][]string{header}, rows...)))
	limits := usage.SumLimits(v.reports())
	if len(limits) == 0 {
		return
	}
	out.line()
	out.line("Role limits (highest usage at any member):")
	rows = [][]string{{"ROLE", "LIMIT", "IN USE", "SHARE", "BY USER", "REJECTED"}}
	for _, u := range limits {
		rows = append(rows, []string{
			browse.Escape(u.Role), u.String(), humanize.Comma(u.Used), percentUsed(u), cmp.Or(browse.Escape(u.User), "-"),
			humanize.Comma(u.Rejected),
		})
	}
	out.WriteString(table.AlignColumns(rows))
}

func (v usageView) json(bool) any {
	return struct {
		Callers   []usage.Caller     `json:"callers"`
		Endpoints []endpointUsage    `json:"endpoints"`
		Limits    []usage.LimitUsage `json:"limits,omitempty"`
	}{orEmpty(usage.Sum(v.reports())), v.endpoints, usage.SumLimits(v.reports())}
}
