package main

import (
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/backup"
	"kvd/internal/backup/restore"
)

func newBackupListCommand(t *tool) *cobra.Command {
	var keyFile string
	cmd := &cobra.Command{
		Use:   "list <target>",
		Short: "Shows the restorable time ranges, gaps, verifications and size of a continuous backup",
		Long: `Shows the time ranges that can be restored, oldest first, and the gaps where objects
were lost. Older days have only one snapshot each, so their ranges consist of a
single point in time. If two clusters have written to the backup at the same
time, each has its own history, called a generation, and the command lists both.
In the output, "verified" refers to a test restore, and "parts" is the number of
objects.

The command reads only object names and a few headers, so it is fast and needs no
disk space. Use "kvd backup verify" to check the content. The exit code is 1 if
nothing can be restored.`,
		Example: `  kvd backup list s3://backups/kvd
  kvd backup list file:///mnt/backup --backup-key-file backup.key -w json`,
		Run: t.run(func(_ *cobra.Command, args []string) error { return runBackupList(t, keyFile, args) }, reportFormats()...),
	}
	cmd.Flags().StringVar(&keyFile, "backup-key-file", "", "Key file of an encrypted backup")
	return cmd
}

func runBackupList(t *tool, keyFile string, args []string) error {
	if len(args) != 1 {
		return cli.Failf(cli.ExitBadArgs, "list requires exactly one argument, the URL of the backup")
	}
	ctx, stop := cli.InterruptContext()
	defer stop()
	history, err := backup.OpenWithKeyFile(ctx, args[0], keyFile)
	if err != nil {
		return err
	}
	inventory, err := history.Inventory(ctx)
	if err != nil {
		return err
	}
	overlaps, err := history.Overlaps(ctx)
	if err != nil {
		return err
	}
	output := newListOutput(history.Cluster, inventory, overlaps)
	if len(output.Spans) == 0 {
		if _, err := restore.NewPlan(ctx, history, backup.PointInTime{}); err != nil { // report the same error as a restore
			return err
		}
		return fmt.Errorf("%w: no snapshot can be read; if the backup is encrypted, specify --backup-key-file",
			backup.ErrNoBackup)
	}
	for _, o := range overlaps {
		fmt.Fprintf(t.errs, "Warning: %s. Stop the copy, or set its backup to another location. "+
			"A restore asks which generation to use.\n", o)
	}
	if e, ok := errors.AsType[*backup.OverlapError](history.CheckOverlaps(ctx, backup.PointInTime{})); ok && e.Superseded {
		fmt.Fprintf(t.errs, "Warning: %s.\n", e)
	}
	if output.Unreadable > 0 {
		fmt.Fprintf(t.errs, "Warning: unreadable files that are named like backup objects: %d. "+
			"They are damaged, archived, or encrypted with another key.\n", output.Unreadable)
	}
	return output.print(t)
}

// listOutput is the output of "kvd backup list". Spans and gaps are ordered oldest first.
type listOutput struct {
	Cluster    string       `json:"cluster"`
	Verified   time.Time    `json:"proven,omitzero"`
	Snapshots  int          `json:"snapshots"`
	Objects    int          `json:"parts"`
	Size       int64        `json:"size"`
	Unreadable int          `json:"unreadable"`
	Spans      []listedSpan `json:"spans"`
	Gaps       []listedGap  `json:"gaps"`
	Overlaps   [][2]string  `json:"overlaps"` // pairs of generations, older first
}

type listedSpan struct {
	Generation   string    `json:"generation"`
	From         time.Time `json:"from"`
	To           time.Time `json:"to"`
	FromRevision int64     `json:"from_revision"`
	ToRevision   int64     `json:"to_revision"`
	Verified     time.Time `json:"proven,omitzero"`
}

type listedGap struct {
	Generation string    `json:"generation"`
	From       time.Time `json:"from"`
	To         time.Time `json:"to"`
	FirstEntry uint64    `json:"first_entry"`
	LastEntry  uint64    `json:"last_entry"`
}

func newListOutput(cluster string, inventory []backup.GenerationInventory, overlaps []backup.Overlap) *listOutput {
	output := &listOutput{Cluster: cluster, Gaps: []listedGap{}, Overlaps: [][2]string{}}
	for _, generation := range slices.Backward(inventory) {
		output.Snapshots += generation.Snapshots
		output.Objects += generation.Objects
		output.Size += generation.Bytes
		output.Unreadable += generation.Unreadable
		for _, s := range generation.Spans {
			output.Spans = append(output.Spans, listedSpan{
				s.Generation, s.From, s.To, s.FromRevision, s.ToRevision, s.Verified,
			})
			if !s.Verified.IsZero() {
				output.Verified = s.Verified
			}
			if gap := s.Gap; gap != nil {
				output.Gaps = append(output.Gaps, listedGap{s.Generation, s.To, gap.Until, gap.First, gap.Last})
			}
		}
	}
	for _, o := range overlaps {
		output.Overlaps = append(output.Overlaps, [2]string{o.Older.Generation, o.Newer.Generation})
	}
	return output
}

func (o *listOutput) print(t *tool) error {
	verified := "never"
	size := humanize.Bytes(uint64(o.Size))
	if !o.Verified.IsZero() {
		verified = o.Verified.Format(time.RFC3339)
	}
	if t.format == "fields" {
		size = fmt.Sprint(o.Size)
	}
	summary := []field{
		{"cluster", o.Cluster},
		{"verified", verified},
		{"snapshots", o.Snapshots},
		{"parts", o.Objects},
		{"size", size},
	}
	return t.printReport(o, summary, []string{"generation", "from", "to", "revisions", "state"}, o.rows())
}

// rows returns a row for each span, followed by a row for its gap. Times are in a format that --at
// accepts.
func (o *listOutput) rows() (rows [][]string) {
	const exact = "2006-01-02T15:04:05.000Z07:00"
	for _, s := range o.Spans {
		state := "restorable"
		if !s.Verified.IsZero() {
			state = "restorable, verified"
		}
		rows = append(rows, []string{
			s.Generation, s.From.Format(exact), s.To.Format(exact),
			fmt.Sprintf("%d to %d", s.FromRevision, s.ToRevision), state,
		})
		for _, g := range o.Gaps {
			if g.Generation == s.Generation && g.From.Equal(s.To) {
				rows = append(rows, []string{
					g.Generation, g.From.Format(exact), g.To.Format(exact), "", "GAP: objects are missing",
				})
			}
		}
	}
	return rows
}
