package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/backup/restore/putback"
	"kvd/internal/daemon"
	"kvd/internal/storage/offline"
)

// runPreview summarizes the keys in a backup at a point in time, and how a running cluster differs
// from them.
func runPreview(ctx context.Context, t *tool, from string, m *pointInTimeFlags, p *liveFlags, o offline.Options) error {
	stopGuard := daemon.GuardChild(t.errs)
	defer stopGuard()
	history, err := m.list(ctx, from)
	if err != nil {
		return err
	}
	return m.read(ctx, t, history, o.Progress, func(then *pastDatabase) error {
		a := &previewResult{
			Cluster: history.Cluster, At: then.At.String(), Revision: then.Revision, Candidates: then.candidates,
			Summary: putback.Summary{Compared: len(p.endpoints) > 0},
		}
		a.Oldest, a.Newest = history.Range()
		now := func(*pb.RangeRequest) (*pb.RangeResponse, error) { return &pb.RangeResponse{}, nil }
		if a.Compared {
			running, err := p.Dial(ctx, p.endpoints)
			if err != nil {
				return err
			}
			defer running.Close()
			cluster := putback.NewCluster(running.ActiveConnection())
			if _, err := cluster.Probe(ctx, p.Prefix); err != nil {
				return fmt.Errorf("compare with the cluster at %s: %w", strings.Join(p.endpoints, ", "), cmp.Or(ctx.Err(), err))
			}
			now = cluster.Reader(ctx)
		}
		if err := a.Count(then.Range, now, p.Prefix); err != nil {
			return fmt.Errorf("read the keys: %w", err)
		}
		return a.print(t)
	})
}

// previewResult is the output of --preview.
type previewResult struct {
	Cluster  string    `json:"cluster"`
	Oldest   time.Time `json:"oldest"`
	Newest   time.Time `json:"newest"`
	At       string    `json:"moment"`
	Revision int64     `json:"revision"`
	putback.Summary

	Candidates []candidate `json:"candidates,omitempty"` // the points in time that match --before
}

// maxPrefixes limits the rows of the human-readable table.
const maxPrefixes = 30

func (a *previewResult) print(t *tool) error {
	header, rows := a.rows(t.format != "fields")
	return t.printReport(a, []field{
		{"cluster", a.Cluster},
		{"oldest moment", a.Oldest.Format(time.RFC3339)},
		{"newest moment", a.Newest.Format(time.RFC3339)},
		{"previewed", a.At},
		{"revision", a.Revision},
	}, header, rows)
}

// rows returns the table of prefixes. If short is set, it formats sizes with units, and keeps only
// the maxPrefixes prefixes with the most changes or, among those, the most data.
func (a *previewResult) rows(short bool) (header []string, rows [][]string) {
	header = []string{"prefix", "keys", "size"}
	if a.Compared {
		header = append(header, "added since", "changed since", "gone since")
	}
	add := func(s *putback.PrefixSummary, name string) {
		row := []string{name, fmt.Sprint(s.Keys), fmt.Sprint(s.Size)}
		if short {
			row[2] = humanize.Bytes(uint64(s.Size))
		}
		if a.Compared {
			row = append(row, fmt.Sprint(s.Added), fmt.Sprint(s.Changed), fmt.Sprint(s.Gone))
		}
		rows = append(rows, row)
	}
	shown := a.Prefixes
	if short && len(shown) > maxPrefixes {
		differences := func(s *putback.PrefixSummary) int64 { return s.Added + s.Changed + s.Gone }
		shown = slices.Clone(shown)
		slices.SortStableFunc(shown, func(a, b *putback.PrefixSummary) int {
			return cmp.Or(cmp.Compare(differences(b), differences(a)), cmp.Compare(b.Size, a.Size))
		})
		shown = shown[:maxPrefixes]
	}
	for _, s := range shown {
		add(s, cmp.Or(s.Prefix, "(no prefix)"))
	}
	add(&a.Total, "all")
	return header, rows
}
