package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"slices"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/subprocess"
)

// runKvd runs the kvd binary, which implements all operations on files.
func (p *program) runKvd(ctx context.Context, in io.Reader, out io.Writer, args ...string) error {
	find := subprocess.FindKvd
	if args[0] == "snapshot" || args[0] == "defrag" {
		find = subprocess.FindKvdOrEtcdutl
	}
	kvd, err := find()
	if err != nil {
		return cli.Failf(cli.ExitError, "this command requires the kvd binary, which is not in kvctl's directory or in PATH: %w", err)
	}
	err = subprocess.Runner{Environ: p.environ, In: in, Out: out, Errs: p.errs}.RunKvd(ctx, kvd, args...)
	if ended, ok := errors.AsType[*exec.ExitError](err); ok && (ended.Exited() || ctx.Err() != nil) {
		return &cli.Error{Code: max(ended.ExitCode(), cli.ExitError)} // kvd has already printed the error
	}
	if err != nil {
		return fmt.Errorf("run %s: %w", kvd, err)
	}
	return nil
}

// newSnapshotFileCommands returns the snapshot file commands that etcdctl had up to version 3.5.
// They exist for older scripts and are hidden, because they only run the kvd commands of the same
// name.
func newSnapshotFileCommands(p *program) []*cobra.Command {
	restore := &cobra.Command{
		Use: "restore <filename> [options]", Short: `Runs "kvd snapshot restore"`, Hidden: true,
		Run: p.run(runFileCommand),
	}
	for _, name := range []string{
		"data-dir", "wal-dir", "name", "initial-cluster", "initial-cluster-token",
		"initial-advertise-peer-urls",
	} {
		restore.Flags().String(name, "", "passed to kvd")
	}
	restore.Flags().Bool("skip-hash-check", false, "passed to kvd")
	return []*cobra.Command{
		restore,
		{Use: "status <filename>", Short: `Runs "kvd snapshot status"`, Hidden: true, Run: p.run(runFileCommand)},
	}
}

// runFileCommand runs the kvd command of the same name. It passes on the command's own flags and
// --write-out, and drops the other global flags.
func runFileCommand(p *program, cmd *cobra.Command, args []string) error {
	if _, err := fromEnvironment(cmd.InheritedFlags(), p.environ); err != nil {
		return err
	}
	var words []string
	for c := cmd; c.HasParent(); c = c.Parent() {
		words = slices.Insert(words, 0, c.Name())
	}
	hasOutput := !p.etcdctl || cmd.Name() == "status"
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if f.Changed && (f.Name == "write-out" && hasOutput || cmd.InheritedFlags().Lookup(f.Name) == nil) {
			words = append(words, "--"+f.Name+"="+f.Value.String())
		}
	})
	ctx, cancel := cli.InterruptContext()
	defer cancel()
	return p.runKvd(ctx, p.in, p.out, slices.Concat(words, []string{"--"}, args)...)
}
