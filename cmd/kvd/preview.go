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
func runPreview(ctx context.Context, t *tool, from string, point *pointInTimeFlags, live *liveFlags, o offline.Options) error {
	stopGuard := daemon.GuardChild(t.errs)
	defer stopGuard()
	history, err := point.list(ctx, from)
	if err != nil {
		return err
	}
	return point.read(ctx, t, history, o.Progress, func(past *pastDatabase) error {
		result := &previewResult{
			Cluster: history.Cluster, At: past.At.String(), Revision: past.Revision, Candidates: past.candidates,
			Summary: putback.Summary{Compared: len(live.endpoints) > 0},
		}
		result.Oldest, result.Newest = history.Range()
		now := func(*pb.RangeRequest) (*pb.RangeResponse, error) { return &pb.RangeResponse{}, nil }
		if result.Compared {
			running, err := live.Dial(ctx, live.endpoints)
			if err != nil {
				return err
			}
			defer running.Close()
			cluster := putback.NewCluster(running.ActiveConnection())
			if _, err := cluster.Probe(ctx, live.Prefix); err != nil {
				return fmt.Errorf("compare with the cluster at %s: %w",
					strings.Join(live.endpoints, ", "), cmp.Or(ctx.Err(), err))
			}
			now = cluster.Reader(ctx)
		}
		if err := result.Count(past.Range, now, live.Prefix); err != nil {
			return fmt.Errorf("read the keys: %w", err)
		}
		return result.print(t)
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

func (r *previewResult) print(t *tool) error {
	header, rows := r.rows(t.format != "fields")
	return t.printReport(r, []field{
		{"cluster", r.Cluster},
		{"oldest moment", r.Oldest.Format(time.RFC3339)},
		{"newest moment", r.Newest.Format(time.RFC3339)},
		{"previewed", r.At},
		{"revision", r.Revision},
	}, header, rows)
}

// rows returns the table of prefixes. If short is set, it formats sizes with units, and keeps only
// the maxPrefixes prefixes with the most changes or, among those, the most data.
func (r *previewResult) rows(short bool) (header []string, rows [][]string) {
	header = []string{"prefix", "keys", "size"}
	if r.Compared {
		header = append(header, "added since", "changed since", "gone since")
	}
	add := func(s *putback.PrefixSummary, name string) {
		row := []string{name, fmt.Sprint(s.Keys), fmt.Sprint(s.Size)}
		if short {
			row[2] = humanize.Bytes(uint64(s.Size))
		}
		if r.Compared {
			row = append(row, fmt.Sprint(s.Added), fmt.Sprint(s.Changed), fmt.Sprint(s.Gone))
		}
		rows = append(rows, row)
	}
	shown := r.Prefixes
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
	add(&r.Total, "all")
	return header, rows
}
