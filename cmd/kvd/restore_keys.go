package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/dustin/go-humanize"
	"github.com/spf13/pflag"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/backup/restore"
	"kvd/internal/backup/restore/putback"
	"kvd/internal/base/prose"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/client/apiclient"
	"kvd/internal/client/apiclient/memberlist"
	"kvd/internal/state/member"
)

// liveFlags are the flags for the restore modes that create no member: --preview and --into.
type liveFlags struct {
	preview      bool
	endpoints    []string
	into         []string
	yes          bool
	otherCluster bool
	putback.Options
	connection
}

func (f *liveFlags) add(flags *pflag.FlagSet) {
	flags.BoolVar(&f.preview, "preview", false, "Show what would be restored without writing anything")
	flags.StringSliceVar(&f.endpoints, "endpoints", nil, "With --preview: client URLs of a running cluster to compare with")
	flags.StringSliceVar(&f.into, "into", nil,
		"Client URLs of a running cluster to put keys back into, instead of creating a member")
	flags.StringVar(&f.Prefix, "prefix", "", "With --into or --preview: only keys with this prefix; '' selects all keys")
	flags.BoolVar(&f.Overwrite, "overwrite", false, "With --into: also overwrite keys whose value has changed")
	flags.BoolVar(&f.RegrantLeases, "regrant-leases", false,
		"With --into: grant expired or revoked leases again, and put their keys back too")
	flags.BoolVar(&f.otherCluster, "other-cluster", false, "With --into: allow a cluster other than the one that was backed up")
	flags.BoolVar(&f.yes, "yes", false, "With --into: do not ask for confirmation")
	f.connection.add(flags)
}

// check rejects combinations in which a flag would have no effect.
func (f *liveFlags) check(flags *pflag.FlagSet) error {
	given := func(names ...string) string {
		if i := slices.IndexFunc(names, flags.Changed); i >= 0 {
			return names[i]
		}
		return ""
	}
	keysOnly := given("overwrite", "regrant-leases", "other-cluster", "yes")
	memberOnly := given("data-dir", "wal-dir", "name", "initial-cluster", "initial-cluster-token",
		"initial-advertise-peer-urls", "bump-revision")
	switch into := len(f.into) > 0; {
	case !into && flags.Changed("into"):
		return cli.Failf(cli.ExitBadArgs, "--into is empty; want the client URL of a member, like https://10.0.0.1:2379")
	case into && len(f.endpoints) > 0:
		return cli.Failf(cli.ExitBadArgs, "--into and --endpoints both specify a cluster; use only --into")
	case into && memberOnly != "":
		return cli.Failf(cli.ExitBadArgs,
			"--%s is for a new member, but --into puts keys back into a running cluster; use only one of them", memberOnly)
	case into && !flags.Changed("prefix"):
		return cli.Failf(cli.ExitBadArgs, "--into needs --prefix to select the keys to put back; --prefix '' selects all keys")
	case !into && keysOnly != "":
		return cli.Failf(cli.ExitBadArgs, "--%s requires --into, which specifies the cluster to put keys back into", keysOnly)
	case !into && !f.preview && flags.Changed("prefix"):
		return cli.Failf(cli.ExitBadArgs, "--prefix requires --into or --preview: a new member gets all keys")
	case !f.preview && len(f.endpoints) > 0:
		return cli.Failf(cli.ExitBadArgs,
			"--endpoints specifies a cluster to compare with, and requires --preview; to put keys back, use --into")
	}
	return nil
}

// keyRestore is the state of one "kvd restore --into" command.
type keyRestore struct {
	*liveFlags
	tool     *tool
	files    offline.Options
	running  *clientv3.Client
	cluster  putback.Cluster
	id       member.ClusterID // ID of the running cluster
	endpoint string           // for messages
}

// restoreKeys puts keys from a backup or a snapshot file back into a running cluster.
func restoreKeys(ctx context.Context, t *tool, from string, point *pointInTimeFlags, live *liveFlags, o offline.Options) (err error) {
	if _, err := point.goal(); err != nil {
		return err
	}
	path, isFile := t.snapshotFile(from)
	if isFile && cmp.Or(point.at, point.before, point.generation, point.keyFile) != "" {
		return cli.Failf(cli.ExitBadArgs, "%s is a snapshot, which has no timestamps: --at, --before, --generation and "+
			"--backup-key-file apply only to a continuous backup; use --revision to select an earlier point in time", from)
	}
	r := &keyRestore{liveFlags: live, tool: t, files: o, endpoint: strings.Join(live.into, ", ")}
	r.running, err = live.Dial(ctx, live.into)
	if err != nil {
		return explainCancel(err)
	}
	defer r.running.Close()
	// Probe the cluster first, so that a wrong certificate is reported before the slow read of the
	// backup.
	r.cluster = putback.NewCluster(r.running.ActiveConnection())
	header, err := r.cluster.Probe(ctx, live.Prefix)
	if live.User != "" && errors.Is(err, rpctypes.ErrUserEmpty) {
		return cli.Failf(cli.ExitError, "--user has no password; use NAME:PASSWORD, or set %s", apiclient.PasswordVariable)
	}
	if err != nil {
		return explainCancel(fmt.Errorf("read the cluster at %s: %w; specify --cacert, --cert, --key and --user as for "+
			"kvctl, or on a member's host use --into unix:///run/kvd/kvd.sock, which needs none of them",
			r.endpoint, cmp.Or(ctx.Err(), err)))
	}
	r.id = member.ClusterID(header.GetClusterId())
	if isFile {
		return explainCancel(r.fromSnapshot(ctx, path, point.revision))
	}
	history, err := point.list(ctx, from)
	if err != nil {
		return explainCancel(err)
	}
	isOwn, err := history.BelongsTo(ctx, r.id.String())
	if err != nil {
		return explainCancel(err)
	}
	if !isOwn && !live.otherCluster {
		return r.otherClusterError("the backup belongs to cluster " + history.Cluster)
	}
	if history.Cluster == r.id.String() && point.before != "" && point.endsAtLatest() {
		history, err = point.catchUp(ctx, t, from, history, header.GetRevision())
		if err != nil {
			return explainCancel(err)
		}
	}
	return explainCancel(point.read(ctx, t, history, func(past *pastDatabase) error { return r.run(ctx, past) }))
}

func (r *keyRestore) otherClusterError(found string) error {
	return fmt.Errorf("%s, but %s is cluster %s; if this is intended, for example because it is a copy, "+
		"add --other-cluster", found, r.endpoint, r.id)
}

func (r *keyRestore) fromSnapshot(ctx context.Context, path string, revision int64) error {
	if _, err := offline.StatusOf(path, r.files); err != nil {
		return err
	}
	return restore.ReadSnapshot(path, revision, func(d *restore.Database) error {
		if !r.otherCluster { // a snapshot has no cluster ID, so compare the member IDs
			_, members, err := memberlist.Fetch(ctx, r.running)
			if err != nil {
				return fmt.Errorf("list the members at %s: %w", r.endpoint, err)
			}
			if !slices.ContainsFunc(members, func(m member.Member) bool { return d.HasMember(m.ID) }) {
				return r.otherClusterError(path + " belongs to a cluster with other members")
			}
		}
		return r.run(ctx, &pastDatabase{Database: d})
	})
}

// keysOutput is the JSON output of --into.
type keysOutput struct {
	Cluster    string          `json:"cluster"` // ID of the running cluster
	At         string          `json:"moment,omitempty"`
	Revision   int64           `json:"revision"`
	Prefix     string          `json:"prefix"`
	Candidates []candidate     `json:"candidates,omitempty"`
	Plan       *putback.Plan   `json:"plan"`
	Result     *putback.Result `json:"result,omitempty"` // nil if no write was attempted
}

// run shows the plan, asks for confirmation, and applies the plan.
func (r *keyRestore) run(ctx context.Context, past *pastDatabase) (err error) {
	output := keysOutput{Cluster: r.id.String(), Revision: past.Revision, Prefix: r.Prefix, Candidates: past.candidates}
	if past.history != nil {
		output.At = past.At.String()
	}
	if !r.otherCluster {
		if err := r.cluster.CheckNames(ctx, past, past.Revision, r.Prefix); err != nil {
			return fmt.Errorf("cluster at %s: %w; nothing has been changed. Pass the client URL of a member to --into, "+
				"and the full prefix to --prefix", r.endpoint, err)
		}
	}
	output.Plan, err = putback.Compare(ctx, past, r.cluster, r.Options)
	if err != nil {
		return fmt.Errorf("cluster at %s: %w", r.endpoint, err)
	}
	if output.Plan.Missing.Count+output.Plan.Changed.Count+output.Plan.LeaseEnded.Count+output.Plan.Unchanged.Count == 0 {
		return fmt.Errorf("at revision %d no key began with %q; select an earlier point in time with --before, "+
			"--at or --revision. To see the prefixes in a backup, use --preview without --into", past.Revision, r.Prefix)
	}
	report := r.tool.textOutput()
	r.showPlan(report, &output)
	if output.Plan.Writes > 0 && !r.preview {
		if err := output.Plan.CheckQuota(ctx); err != nil {
			return err
		}
		if err := r.confirm(ctx); err != nil {
			return err
		}
		result, failed := output.Plan.Apply(ctx, r.files.Progress)
		showResult(report, &result)
		output.Result = &result
		err = r.resultError(&output, &result, failed)
	}
	if r.tool.format != "json" {
		return err
	}
	return cmp.Or(r.tool.writeJSON(output), err)
}

func (r *keyRestore) confirm(ctx context.Context) error {
	if r.yes {
		return nil
	}
	yes, err := confirm(ctx, r.tool.in, r.tool.errs)
	if err == nil && !yes {
		return errors.New("canceled; nothing has been changed. Use --yes to skip the confirmation")
	}
	return err
}

// resultError returns an error with a remedy if the restore is incomplete, and nil otherwise.
func (r *keyRestore) resultError(output *keysOutput, result *putback.Result, failed error) error {
	again := "the same command again"
	if output.At != "" { // --before and the default may select a different point in time on the next run
		again = "the command again with --at " + output.At + " as its point in time"
	}
	switch left := output.Plan.Writes - result.Tried(); {
	case errors.Is(failed, context.Canceled):
		return fmt.Errorf("canceled with %s remaining; to finish, run %s", prose.Plural(left, "key"), again)
	case failed != nil:
		return fmt.Errorf("%w; fix the cause, then run %s for the other %s", failed, again, prose.Plural(left, "key"))
	case result.TooLarge.Count > 0:
		return fmt.Errorf("the cluster rejected %s as too large; raise max-request-bytes on its members, and run %s",
			prose.Plural(result.TooLarge.Count, "key"), again)
	case result.Conflicts.Count > 0 && r.Overwrite:
		return fmt.Errorf("another client wrote %s during the restore; stop that client, and run %s",
			prose.Plural(result.Conflicts.Count, "key"), again)
	}
	return nil
}

func (r *keyRestore) showPlan(to io.Writer, output *keysOutput) {
	p := output.Plan
	fmt.Fprintf(to, "The keys that begin with %q at revision %d, compared with cluster %s:\n",
		r.Prefix, output.Revision, output.Cluster)
	showGroup(to, p.Missing, "missing: to put back")
	if r.Overwrite {
		showGroup(to, p.Changed, "changed since: to overwrite")
	} else {
		showGroup(to, p.Changed, "changed since: left alone, unless you add --overwrite")
	}
	showGroup(to, p.LeaseEnded, "whose lease has ended: skipped, unless you add --regrant-leases")
	showGroup(to, putback.Group{Count: p.Added.Count}, "added since: left alone")
	showGroup(to, putback.Group{Count: p.Unchanged.Count}, "unchanged")
	switch writes := fmt.Sprintf("%s (%s)", prose.Plural(p.Writes, "key"), humanize.Bytes(uint64(p.Bytes))); {
	case p.Writes == 0:
		fmt.Fprintln(to, "There is nothing to put back.")
	case p.Regrants > 0:
		fmt.Fprintf(to, "This writes %s, and grants %s again.\n", writes, prose.Plural(p.Regrants, "lease"))
	default:
		fmt.Fprintf(to, "This writes %s.\n", writes)
	}
}

func showResult(to io.Writer, r *putback.Result) {
	fmt.Fprintf(to, "Put back %s.\n", prose.Plural(r.Restored.Count, "key"))
	showGroup(to, r.Conflicts, "written by another client meanwhile: left alone")
	showGroup(to, r.LeaseEnded, "whose lease has ended meanwhile: skipped")
	showGroup(to, r.TooLarge, "too large for a request: skipped")
}

// showGroup prints the size of a group of keys and its first few keys. It prints nothing for an
// empty group.
func showGroup(to io.Writer, g putback.Group, what string) {
	if g.Count == 0 {
		return
	}
	fmt.Fprintf(to, "  %d %s\n", g.Count, what)
	for _, key := range g.Examples {
		fmt.Fprintf(to, "      %q\n", key)
	}
	if more := g.Count - len(g.Examples); more > 0 && len(g.Examples) > 0 {
		fmt.Fprintf(to, "      and %d more\n", more)
	}
}
