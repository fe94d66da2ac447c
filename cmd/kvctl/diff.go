package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/shell"
	"kvd/internal/client/keys"
)

// diffOptions holds the flags of "diff".
type diffOptions struct {
	sides       [2]keys.Side
	values      bool
	endpoints   []string
	destination mirrorOptions
	backup      backupOptions
}

func newDiffCommand(p *program) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "diff [options] <a> <b>",
		Short: "Compares prefixes, revisions, clusters, backups or export files",
		Long: `Compares two sets of keys. Each argument is a prefix, or file:PATH for a file that
"kvctl import" can read. Keys are matched by what follows the prefix. The output marks a key
with - if only <a> has it, + if only <b> has it, and ~ if its values differ.

An export has the prefix that was exported, and another file has the prefix of the other side.
To give a file its own prefix, which may be empty, write file:PATH:PREFIX.

With --backup, <a> is read from the backup, and <b> from the cluster. If <b> is omitted, it is
the same prefix. If <a> is a file, <b> is read from the backup.

The exit code is 0 if there are no differences, 1 if there are, and 2 after an error. It is
an error if a file has keys and the prefix selects none of them. Two empty prefixes are
equal, unless one could be a missing file. To rule that out, write PREFIX/ or prefix:PREFIX.`,
		Example: `  kvctl diff staging/ production/ --values
  kvctl diff app/ app/ --rev 1200
  kvctl diff app/ --backup s3://backups/kvd --at '2h ago'
  kvctl diff file:app.jsonl app/
  kvctl diff file:consul.json:cfg/ prod/cfg/
  kvctl diff '' '' --dest-endpoints http://10.1.0.1:2379`,
	}
	var o diffOptions
	fs := cmd.Flags()
	fs.BoolVar(&o.values, "values", false, "also show how the values differ")
	fs.Int64Var(&o.sides[0].Revision, "rev", 0, "revision to read <a> at (0 for the current revision)")
	fs.Int64Var(&o.sides[1].Revision, "dest-rev", 0, "revision to read <b> at (0 for the current revision)")
	fs.StringSliceVar(&o.endpoints, "dest-endpoints", nil, "endpoints of a second cluster (the destination) from which to read <b>")
	o.destination.bindCredentials(fs)
	o.backup.bind(cmd)
	differs := false
	p.keyCommand(cmd, 1, func(args []string) error {
		if len(args) == 1 && !o.backup.wanted() {
			return missingArgument(cmd)
		}
		if len(args) == 1 {
			args = []string{args[0], args[0]}
		}
		err := runDiff(p, cmd, args, &o, func(d keys.Difference) error {
			differs = true
			text := differenceLine(d)
			if o.values {
				text += keys.DiffValues([]byte(d.Old), []byte(d.New))
			}
			return p.print(lineView{text, d})
		})
		if errors.Is(err, keys.ErrBothEmpty) {
			return p.checkEmptySides(args, o.sides)
		}
		return err
	})
	run := cmd.Run
	cmd.Run = func(cmd *cobra.Command, args []string) {
		run(cmd, args)
		p.outcome = withExitCode(exitSearchFailed, p.outcome)
		if p.outcome == nil && differs {
			p.outcome = &cli.Error{Code: cli.ExitError}
		}
	}
	return cmd
}

func runDiff(p *program, cmd *cobra.Command, args []string, o *diffOptions, visit func(keys.Difference) error) error {
	p.expectSides(args)
	s, err := p.prepareForData(cmd, lineView{})
	if err != nil {
		return err
	}
	destinationFlags := []string{"dest-endpoints", "dest-user", "dest-password", "dest-cacert", "dest-cert", "dest-key"}
	if len(o.endpoints) == 0 && slices.ContainsFunc(destinationFlags, cmd.Flags().Changed) {
		return errors.New("--dest-endpoints is empty or missing, so there is no destination to compare with; " +
			"check for an unset shell variable")
	}
	for i, arg := range args {
		side := &o.sides[i]
		if side.Revision < 0 {
			return fmt.Errorf("%d is not a revision", side.Revision)
		}
		name, isFile := strings.CutPrefix(arg, "file:")
		if info, err := os.Stat(arg); !isFile && err == nil && !info.IsDir() {
			return fmt.Errorf("%q could be a file or a prefix; write file:%[2]s or prefix:%[2]s", arg, shell.Quote(arg))
		}
		if !isFile {
			side.Prefix = strings.TrimPrefix(arg, "prefix:")
			continue
		}
		if side.Revision != 0 || i == 1 && len(o.endpoints) > 0 {
			return fmt.Errorf("%s is a file, so it has no revision or endpoints to select", name)
		}
		name, side.Prefix, side.Exact = cutFilePrefix(name)
		side.File, err = p.load(name, keys.Rename{})
		if err != nil {
			return err
		}
		defer side.File.Close()
		if !side.Exact {
			side.Prefix = side.File.Prefix
		}
	}
	if o.backup.wanted() {
		return diffWithBackup(s, o, visit)
	}
	return s.withKeys(func(ctx context.Context, c keys.Cluster) error {
		o.sides[0].Cluster = c
		if len(o.endpoints) == 0 {
			return o.compare(ctx, c, visit)
		}
		return o.withDestination(s, func(ctx context.Context, other keys.Cluster) error { return o.compare(ctx, other, visit) })
	})
}

// diffWithBackup reads the first side that is not a file from the backup.
func diffWithBackup(s *session, o *diffOptions, visit func(keys.Difference) error) error {
	a, b := &o.sides[0], &o.sides[1]
	if a.File != nil && (b.File != nil || len(o.endpoints) > 0) {
		return errors.New("neither side would be read from the backup; give a prefix as <a>")
	}
	return s.withBackup(&o.backup, func(pastCtx context.Context, past keys.Cluster) error {
		a.Cluster = past
		if a.File != nil || b.File != nil {
			return o.compare(pastCtx, past, visit)
		}
		compare := func(_ context.Context, live keys.Cluster) error { return o.compare(pastCtx, live, visit) }
		if len(o.endpoints) == 0 {
			return s.withKeys(compare)
		}
		return o.withDestination(s, compare)
	})
}

// withDestination connects to the second cluster and runs do.
func (o *diffOptions) withDestination(s *session, do keyWork) error {
	user, err := s.login(o.destination.user, o.destination.password, "Destination Password: ")
	if err != nil {
		return err
	}
	return s.newDestination(o.endpoints, user, &o.destination).withKeys(do)
}

// compare visits the differences. It reads the second side from c, unless that side is a file.
func (o *diffOptions) compare(ctx context.Context, c keys.Cluster, visit func(keys.Difference) error) error {
	a, b := o.sides[0], o.sides[1]
	b.Cluster = c
	if b.File == nil { // Only one side shows its progress.
		a.Cluster.Progress = nil
	}
	return keys.Diff(ctx, a, b, visit)
}

// expectSides calls expectFile for the files among the arguments of "diff".
func (p *program) expectSides(args []string) {
	for _, arg := range args {
		if name, isFile := strings.CutPrefix(arg, "file:"); isFile {
			name, _, _ = cutFilePrefix(name)
			p.expectFile(name)
		}
	}
}

// checkEmptySides returns an error if two sides are both empty because one is the wrong file, or may be a
// missing file whose name was taken for a prefix.
func (p *program) checkEmptySides(args []string, sides [2]keys.Side) error {
	areDifferentPrefixes := sides[0].File == nil && sides[1].File == nil && sides[0].Prefix != sides[1].Prefix
	for i, side := range sides {
		mayBeFileName := args[i] == side.Prefix && args[i] != "" && !strings.HasSuffix(args[i], "/")
		if side.File != nil {
			if err := side.File.CheckContent(args[i]); err != nil {
				return err
			}
		} else if areDifferentPrefixes && mayBeFileName {
			return fmt.Errorf("nothing to compare: %q is neither a file nor the prefix of any key; "+
				"write file:PATH for a file, or prefix:%s for an empty prefix", args[i], shell.Quote(args[i]))
		}
	}
	p.printHint("the sides are equal because neither has any key")
	return nil
}

// cutFilePrefix splits PATH:PREFIX, unless all of it is the name of a file.
func cutFilePrefix(arg string) (path, prefix string, found bool) {
	if _, err := os.Stat(arg); err == nil {
		return arg, "", false
	}
	return strings.Cut(arg, ":")
}
