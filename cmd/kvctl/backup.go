package main

import (
	"cmp"
	"context"
	"errors"
	"io"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/terminal/progress"
	"kvd/internal/client/keys"
)

// backupOptions holds the flags that make a command read from a continuous backup instead of a cluster.
type backupOptions struct {
	at, target, keyFile, generation string
}

func (o *backupOptions) bind(cmd *cobra.Command) {
	fs := cmd.Flags()
	fs.Var(cli.NonEmpty(&o.target), "backup",
		"read from this continuous backup instead of a cluster, such as s3://BUCKET/PREFIX; requires the kvd binary")
	fs.Var(cli.NonEmpty(&o.at), "at",
		"with --backup: revision or point in time, such as 2026-12-18T14:03:00Z or '2h ago' (default: the latest)")
	fs.StringVar(&o.keyFile, "backup-key-file", "", "with --backup: key file for an encrypted backup")
	fs.StringVar(&o.generation, "generation", "", "with --backup: generation to read, if the backup is ambiguous")
}

func (o *backupOptions) wanted() bool { return *o != backupOptions{} }

// runBackupReader runs "kvd backup NAME", because kvctl does not contain the code that replays a
// backup. It calls consume with kvd's output, and ends kvd when consume returns. If kvd exits first,
// consume's context is canceled, and kvd's error takes precedence.
func (p *program) runBackupReader(name string, o *backupOptions, in io.Reader, consume func(context.Context, io.Reader) error) error {
	if o.target == "" {
		return cli.Failf(cli.ExitBadArgs, "--at, --generation and --backup-key-file require --backup; "+
			"to read an earlier revision from the cluster, use %s", p.kvctl("get --rev"))
	}
	interrupted, stop := hangUpContext()
	defer stop()
	context.AfterFunc(interrupted, stop) // A second signal ends the process, even if its output is blocked.
	ctx, cancel := context.WithCancel(interrupted)
	defer cancel()
	args := []string{"backup", name, "--backup-key-file=" + o.keyFile, "--generation=" + o.generation}
	if o.at != "" {
		args = append(args, "--at="+o.at)
	}
	args = append(args, "--", o.target)
	output, to := io.Pipe()
	failed := make(chan error, 1)
	go func() {
		err := p.runKvd(ctx, in, to, args...)
		if ctx.Err() != nil && interrupted.Err() == nil { // kvd was ended because consume has returned.
			err = nil
		}
		failed <- err
		to.CloseWithError(err)
		cancel()
	}()
	err := consume(ctx, output)
	cancel()
	output.CloseWithError(context.Canceled)
	failure := <-failed
	if err == nil {
		return nil
	}
	return cmp.Or(failure, interrupted.Err(), err)
}

// withBackup restores a backup in a child process, and runs do with its keys.
func (p *program) withBackup(o *backupOptions, do keyWork) error {
	ours, theirs, err := keys.SocketPair()
	if err != nil {
		return err
	}
	defer ours.Close()
	defer theirs.Close()
	return p.runBackupReader("serve", o, theirs, func(ctx context.Context, output io.Reader) error {
		if _, err := io.ReadFull(output, make([]byte, len("ready\n"))); err != nil {
			return errors.New("kvd has exited before it restored the backup")
		}
		c, closeConn, err := keys.OverSocket(ctx, ours)
		if err != nil {
			return err
		}
		defer closeConn()
		if p.terminal {
			p.progress = progress.Steps(p.errs)
			c.Progress = p.progress
		}
		defer p.clearProgress()
		return do(ctx, c)
	})
}

// runGetFromBackup reads keys from a backup and prints them.
func runGetFromBackup(p *program, cmd *cobra.Command, o *getOptions, key string, opts []clientv3.OpOption) error {
	if _, err := p.prepareForData(cmd, getView{}); err != nil {
		return err
	}
	if err := o.checkFormat(p); err != nil {
		return err
	}
	return p.withBackup(&o.backup, func(ctx context.Context, c keys.Cluster) error {
		resp, err := c.Client.Get(ctx, key, opts...)
		if err != nil {
			return err
		}
		return o.print(p, resp)
	})
}

// readKeys is like scanKeys, but reads from the backup if the command's flags select one.
func (p *program) readKeys(cmd *cobra.Command, from *backupOptions, usage string, do keyWork) error {
	if !from.wanted() {
		return p.scanKeys(cmd, usage, do, lineView{})
	}
	if _, err := p.prepareForData(cmd, lineView{}); err != nil {
		return err
	}
	return p.withBackup(from, do)
}
