package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/internal/cli"
)

// kvdProgram returns the program kvd of this computer.
func kvdProgram() (string, error) {
	if self, err := os.Executable(); err == nil {
		beside := filepath.Join(filepath.Dir(self), "kvd")
		if _, err := exec.LookPath(beside); err == nil {
			return beside, nil
		}
	}
	return exec.LookPath("kvd")
}

// runKvd runs the program kvd, for work on files. When ctx ends it gets SIGTERM, and removes its partial output.
func runKvd(ctx context.Context, p *program, in io.Reader, out io.Writer, args ...string) error {
	kvd, err := kvdProgram()
	if err != nil {
		return cli.Failf(cli.ExitError, "the program kvd does this, which is neither beside kvctl nor in the PATH: %w", err)
	}
	cmd := exec.CommandContext(ctx, kvd, args...)
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.Env, cmd.Stdin, cmd.Stdout, cmd.Stderr = p.environ, in, out, p.errs
	err = cmd.Run()
	if ended, ok := errors.AsType[*exec.ExitError](err); ok {
		return &cli.Error{Code: max(ended.ExitCode(), cli.ExitError)} // it has said why
	}
	if err != nil {
		return fmt.Errorf("run %s: %w", kvd, err)
	}
	return nil
}

// newSnapshotFileCommands returns what etcdctl did with files up to 3.5, and many scripts still ask of it. Others find
// these commands at kvd.
func newSnapshotFileCommands(p *program) []*cobra.Command {
	restore := &cobra.Command{Use: "restore <filename> [options]", Short: `Does what "kvd snapshot restore" does`, Hidden: true, Run: p.run(runFileCommand)}
	for _, name := range []string{"data-dir", "wal-dir", "name", "initial-cluster", "initial-cluster-token", "initial-advertise-peer-urls"} {
		restore.Flags().String(name, "", "as for kvd")
	}
	restore.Flags().Bool("skip-hash-check", false, "as for kvd")
	return []*cobra.Command{
		restore,
		{Use: "status <filename>", Short: `Does what "kvd snapshot status" does`, Hidden: true, Run: p.run(runFileCommand)},
	}
}

// runFileCommand has kvd run the command of the same name, with the flags that are given. How a cluster is reached does
// not matter to it.
func runFileCommand(p *program, cmd *cobra.Command, args []string) error {
	if _, err := fromEnvironment(cmd.InheritedFlags(), p.environ); err != nil {
		return err
	}
	var words []string
	for c := cmd; c.HasParent(); c = c.Parent() {
		words = slices.Insert(words, 0, c.Name())
	}
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if f.Changed && (f.Name == "write-out" || cmd.InheritedFlags().Lookup(f.Name) == nil) {
			words = append(words, "--"+f.Name+"="+f.Value.String())
		}
	})
	ctx, cancel := cli.InterruptContext()
	defer cancel()
	return runKvd(ctx, p, p.in, p.out, slices.Concat(words, []string{"--"}, args)...)
}
