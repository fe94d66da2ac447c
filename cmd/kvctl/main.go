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

	"github.com/spf13/cobra"
	"google.golang.org/grpc/grpclog"

	"kvd/internal/base/terminal"
	"kvd/internal/client/apiclient"
)

// version and commit are set by the linker; see kvd.Release.
var version, commit string

func main() {
	cobra.EnablePrefixMatching = true // accept "kvctl comp 7", as etcdctl does
	p := &program{
		etcdctl:  filepath.Base(os.Args[0]) == "etcdctl",
		in:       os.Stdin,
		out:      os.Stdout,
		errs:     os.Stderr,
		environ:  os.Environ(),
		terminal: terminal.IsTerminal(os.Stderr),
		tty:      "/dev/tty",
		grpcLog:  grpclog.SetLoggerV2,
		member:   apiclient.LocalMember{Endpoint: defaultEndpoint, Dir: "/run/kvd"},
	}
	os.Exit(p.execute(os.Args[1:]))
}
