// Command kvctl is a command-line client for kvd and any other server that implements the etcd v3
// API. Its commands, flags, output and exit codes are compatible with etcdctl, so scripts work with
// both.
//
// kvctl never opens a member's data files and does not link the server. It runs the kvd binary for
// operations on files.
package main

import (
	"os"
	"path/filepath"
	"runtime"

	"github.com/spf13/cobra"
	etcd "go.etcd.io/etcd/api/v3/version"
	"google.golang.org/grpc/experimental"
	"google.golang.org/grpc/grpclog"
	"google.golang.org/grpc/mem"

	"kvd"
	"kvd/cmd/internal/cli"
	"kvd/internal/base/terminal"
	"kvd/internal/client/apiclient"
	"kvd/internal/health/remedy"
)

// version and commit are set by the linker; see kvd.Release.
var version, commit string

func main() {
	cobra.EnablePrefixMatching = true // accept "kvctl comp 7", as etcdctl does
	refineBufferPool()
	p := &program{
		etcdctl:  filepath.Base(os.Args[0]) == "etcdctl",
		in:       os.Stdin,
		out:      os.Stdout,
		errs:     os.Stderr,
		environ:  os.Environ(),
		terminal: terminal.IsTerminal(os.Stderr),
		tty:      "/dev/tty",
		shell:    remedy.Shell{Supervisor: remedy.DetectSupervisor(os.Getenv)},
		grpcLog:  grpclog.SetLoggerV2,
		member:   apiclient.LocalMember{Endpoint: defaultEndpoint, Dir: "/run/kvd"},
	}
	if os.Getenv("GOMAXPROCS") == "" {
		p.setMaxProcs = runtime.GOMAXPROCS
	}
	os.Exit(p.execute(os.Args[1:]))
}

// refineBufferPool adds the sizes between 32 KiB and 1 MiB to gRPC's buffer pool. The pool clears a
// whole buffer for each message, which would be 1 MiB for each chunk of a snapshot, at just over 32 KiB.
// It must run before any other use of gRPC.
func refineBufferPool() {
	pool, err := mem.NewBinaryTieredBufferPool(8, 12, 14, 15, 16, 17, 18, 19, 20) // powers of two
	if err != nil {
		panic(err) // an exponent exceeds the size of a word
	}
	experimental.SetDefaultBufferPool(pool)
}

func newVersionCommand(p *program) *cobra.Command {
	return &cobra.Command{
		Use:     "version",
		Short:   "Prints the kvctl version and the etcd API version",
		GroupID: groupUtility,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			if err := cli.CheckArguments(cmd, args); err != nil {
				return err
			}
			version, commit := kvd.Release(version, commit)
			if p.etcdctl { // scripts parse etcdctl's two lines
				return p.printLine("etcdctl version: %s\nAPI version: %s\nkvctl version: %s", etcd.Version, etcd.APIVersion, version)
			}
			return p.printResult(cli.Version{Version: version, Commit: commit, Etcd: etcd.Version},
				"kvctl version: %s\nAPI version: %s\nGit SHA: %s", version, etcd.APIVersion, commit)
		}),
	}
}
