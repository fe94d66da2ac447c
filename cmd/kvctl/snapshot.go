package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"hash"
	"io"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"golang.org/x/sys/unix"

	"kvd/cmd/internal/cli"
	"kvd/internal/atomicfile"
)

func newSnapshotCommand(p *program) *cobra.Command {
	group := &cobra.Command{
		Use:     "snapshot <subcommand>",
		Aliases: []string{"s"},
		Short:   "Saves a member's database",
		Long: `Saves a member's database to a file. "kvd snapshot status" says what such a file holds,
and "kvd snapshot restore" makes a cluster of it.
`,
		GroupID: groupCluster,
	}
	group.AddCommand(newSnapshotFileCommands(p)...)
	group.AddCommand(&cobra.Command{
		Use:   "save <filename>",
		Short: "Saves a member's database to a file",
		Long: `Saves the database of the one member that --endpoints names, as it is at one
moment, to a file that etcd's own tools can read, too.

The file appears when it is complete, checked and on disk, not before; until
then the download is in <filename>.part. With - for <filename> the snapshot goes to
standard output. Without --command-timeout it may take as long as it needs.`,
		Example: `  kvctl snapshot save /var/backups/kvd.db
  kvctl --endpoints=https://10.0.0.1:2379 --cacert=ca.crt --cert=me.crt --key=me.key snapshot save kvd.db`,
		Run: p.run(runSnapshotSave),
	})
	return group
}

func runSnapshotSave(p *program, cmd *cobra.Command, args []string) error {
	if len(args) != 1 {
		return cli.Failf(cli.ExitBadArgs, "snapshot save expects one argument <filename>")
	}
	s, err := p.prepare(cmd)
	if err != nil {
		return err
	}
	path, err := outputPath(p, args[0])
	if err != nil {
		return err
	}
	if err := s.checkFiles(); err != nil {
		return err
	}
	if len(s.spec.Endpoints) != 1 {
		return &cli.Error{
			Code: cli.ExitInterrupted, Err: fmt.Errorf("snapshot must be requested to one selected node, not multiple %v", s.spec.Endpoints),
			Hint: "any voting member will do, they have the same data: give one with --endpoints",
		}
	}
	ctx, cancel, err := s.longContext(cmd, s.spec.Endpoints[0])
	if err != nil {
		return s.clusterError(cli.ExitInterrupted, err)
	}
	defer cancel()
	ctx, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM) // leave no .part behind
	defer stop()

	c, err := s.dial(s.log.Named("client"), s.spec.Endpoints...)
	if err != nil {
		return withExitCode(cli.ExitInterrupted, err)
	}
	defer closeClient(c)
	c.ActiveConnection().Connect() // so that it knows the reason, should the time pass with other requests
	if _, limited := ctx.Deadline(); !limited {
		if err := s.awaitConnection(c); err != nil {
			return s.clusterError(cli.ExitInterrupted, err)
		}
	}
	server, err := saveSnapshot(ctx, s, c, path)
	if err != nil && errors.Is(ctx.Err(), context.Canceled) {
		return ctx.Err()
	}
	if err != nil {
		return s.streamFailed(c, cli.ExitInterrupted, err)
	}
	report := p.printLine
	if isOutput(path) { // the snapshot is there
		report = func(format string, args ...any) error { p.warnf(format+"\n", args...); return nil }
	}
	if err := report("Snapshot saved at %s", path); err != nil {
		return err
	}
	if server != "" {
		return report("Server version %s", server)
	}
	return nil
}

// saveSnapshot downloads to path.part and renames that to path when it is complete, on
// disk and has the right checksum. It writes directly to a path that is no regular file,
// such as a pipe. It returns the server's storage version.
func saveSnapshot(ctx context.Context, s *session, c *clientv3.Client, path string) (server string, err error) {
	if _, err := atomicfile.Find(path); err != nil {
		return "", fmt.Errorf("could not open %s (%w)", path, err)
	}
	to, err := atomicfile.Create(path, atomicfile.Options{
		Stdout: s.out, CreateTemp: func(path string) (*os.File, error) { return openPart(path + ".part") },
	})
	if err != nil {
		return "", err
	}
	defer to.Discard()
	if !to.Stream {
		s.log.Info("created temporary db file", zap.String("path", to.Temp.Name()))
	}
	version, err := downloadSnapshot(ctx, s, c, to)
	if err != nil {
		return "", err
	}
	if err := to.Commit(); err != nil {
		return "", fmt.Errorf("could not save %s: %w", path, err)
	}
	if !to.Stream {
		s.log.Info("saved", zap.String("path", path))
	}
	return version, nil
}

// outputPath returns the file that an argument names: - is standard output. What people cannot read is not written to a
// terminal.
func outputPath(p *program, name string) (path string, err error) {
	if name == "-" {
		name = "/dev/stdout"
	}
	if isOutput(name) && cli.IsTerminal(p.out) {
		return "", cli.Failf(cli.ExitBadArgs, "a terminal cannot show this: name a file, or let another program read it")
	}
	return name, nil
}

// isOutput reports whether a path leads to our own standard output.
func isOutput(path string) bool {
	target, err := atomicfile.Find(path)
	return err == nil && atomicfile.IsStdout(target.Path)
}

// downloadSnapshot writes a snapshot to a writer and checks what has arrived.
func downloadSnapshot(ctx context.Context, s *session, c *clientv3.Client, to io.Writer) (server string, err error) {
	begun := time.Now()
	expected := databaseBytes(ctx, s, c)
	resp, err := c.SnapshotWithVersion(ctx)
	if err != nil {
		return "", err
	}
	defer resp.Snapshot.Close()
	s.log.Info("fetching snapshot", zap.String("endpoint", s.spec.Endpoints[0]))

	sum := newTrailingHash()
	shown := s.bar("saving", expected, cli.Bytes())
	size, err := io.Copy(io.MultiWriter(to, sum, shown), resp.Snapshot)
	shown.Clear()
	if err != nil {
		return "", fmt.Errorf("could not write snapshot: %w", err)
	}
	if err := sum.check(size); err != nil {
		return "", err
	}
	s.log.Info("fetched snapshot",
		zap.String("endpoint", s.spec.Endpoints[0]),
		zap.String("size", humanize.Bytes(uint64(size))),
		zap.Duration("took", time.Since(begun)),
		zap.String("etcd-version", resp.Version),
	)
	return resp.Version, nil
}

// openPart creates the file of one download. It removes a file that is there already,
// unless another download has locked it: two downloads into one file would spoil it, and
// their checksums would not show it.
func openPart(part string) (*os.File, error) {
	busy := fmt.Errorf("another snapshot is being saved to %s", part)
	if info, err := os.Lstat(part); err == nil {
		if info.Mode().IsRegular() {
			left, err := os.OpenFile(part, os.O_RDONLY|unix.O_NOFOLLOW|unix.O_NONBLOCK, 0)
			if err == nil {
				defer left.Close()
				err = unix.Flock(int(left.Fd()), unix.LOCK_EX|unix.LOCK_NB)
			}
			if errors.Is(err, unix.EWOULDBLOCK) {
				return nil, busy
			}
		}
		if err := os.Remove(part); err != nil {
			return nil, fmt.Errorf("%s is in the way (%w)", part, err)
		}
	}
	f, err := os.OpenFile(part, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
	if errors.Is(err, os.ErrExist) {
		return nil, busy
	}
	if err != nil {
		return nil, fmt.Errorf("could not open %s (%w)", part, err)
	}
	err = unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB)
	if err == nil { // another one may have taken it for left over meanwhile
		mine, _ := f.Stat() // nil is no file
		if now, _ := os.Lstat(part); !os.SameFile(mine, now) {
			err = unix.EWOULDBLOCK
		}
	}
	if errors.Is(err, unix.EWOULDBLOCK) { // else the file system has no locks
		f.Close()
		return nil, busy
	}
	return f, nil
}

// databaseBytes returns the expected size of a snapshot for the progress bar; 0 if it is
// not shown or not known.
func databaseBytes(ctx context.Context, s *session, c *clientv3.Client) int64 {
	if !s.terminal {
		return 0
	}
	ctx, cancel := context.WithTimeout(ctx, s.globals.commandTimeout)
	defer cancel()
	status, err := c.Status(ctx, s.spec.Endpoints[0])
	if err != nil {
		return 0
	}
	return status.DbSize
}

// trailingHash hashes all that is written to it except the last 32 bytes, which are the
// hash that the server sends after the database.
type trailingHash struct {
	hash hash.Hash
	last []byte // the newest bytes, at most sha256.Size
}

func newTrailingHash() *trailingHash { return &trailingHash{hash: sha256.New()} }

func (t *trailingHash) Write(b []byte) (int, error) {
	t.last = append(t.last, b...)
	if over := len(t.last) - sha256.Size; over > 0 {
		t.hash.Write(t.last[:over])
		t.last = append(t.last[:0], t.last[over:]...)
	}
	return len(b), nil
}

// check compares the hash with the one at the end. A database has whole pages, multiples
// of 512 bytes: if size is such a multiple, there is no hash.
func (t *trailingHash) check(size int64) error {
	if size%512 != sha256.Size {
		return fmt.Errorf("sha256 checksum not found [bytes: %d]", size)
	}
	if got := t.hash.Sum(nil); !bytes.Equal(got, t.last) {
		return fmt.Errorf("sha256 checksum mismatch: the server sent %x, what arrived has %x; nothing was saved, try again", t.last, got)
	}
	return nil
}
