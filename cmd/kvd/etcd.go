package main

import (
	"fmt"
	"io"
	"os"
	"runtime"
	"slices"

	"github.com/spf13/cobra"
	etcd "go.etcd.io/etcd/api/v3/version"

	"kvd"
	"kvd/cmd/internal/cli"
	"kvd/internal/base/bounded"
	"kvd/internal/config"
	"kvd/internal/state/member"
)

// This file holds what kvd does when it is invoked as etcd or etcdutl, as in the container image.

const etcdHelp = `This is kvd, invoked as etcd. It accepts the flags and ETCD_ variables of etcd
3.5 to 3.7, and combines them as etcd does. kvd's own flags and the KVD_
variables also apply. The file ` + config.DefaultFile + ` is read only if no ETCD_
variable is set.

Use "kvd --help-all" for the full list of flags.
`

// runEtcd runs the daemon with etcd's configuration rules. The subcommands remain available,
// because etcd has "gateway", and a member runs others in child processes under its own name.
func runEtcd(args []string, out, errs io.Writer) int {
	if len(args) > 0 && isSubcommand(args[0]) {
		return run(args, out, errs)
	}
	return runDaemon(frontend{
		load: func(args []string) (*config.Config, error) {
			return config.LoadAsEtcd(args, os.Environ(), bounded.ReadConfig)
		},
		printUsage:   func(out io.Writer) int { return printHelp(out, cli.WrapHelp(etcdHelp)) },
		printVersion: printEtcdVersion,
	}, args, out, errs)
}

// printEtcdVersion prints etcd's four lines, which scripts parse, and then kvd's version.
func printEtcdVersion(out io.Writer) int {
	version, commit := kvd.Release(version, commit)
	fmt.Fprintf(out, "etcd Version: %s\nGit SHA: %s\nGo Version: %s\nGo OS/Arch: %s/%s\nkvd Version: %s\n",
		member.EtcdVersion, commit, runtime.Version(), runtime.GOOS, runtime.GOARCH, version)
	return 0
}

// runEtcdutl runs one of the subcommands that etcdutl has. It never starts the daemon.
func runEtcdutl(args []string, out, errs io.Writer) int {
	t := newTool(out, errs)
	t.isEtcdutl = true
	root := &cobra.Command{
		Use:           "etcdutl",
		Short:         "This is kvd, invoked as etcdutl. It works on snapshots and the files of a stopped member.",
		SilenceErrors: true,
		SilenceUsage:  true,
	}
	for _, v := range subcommands() {
		if slices.Contains([]string{"snapshot", "defrag", "hashkv", "migrate"}, v.name) {
			root.AddCommand(v.command(t))
		}
	}
	root.AddCommand(&cobra.Command{
		Use:   "version",
		Short: "Prints the version",
		Run: t.run(func(*cobra.Command, []string) error {
			version, _ := kvd.Release(version, commit)
			return t.write(fmt.Sprintf("etcdutl version: %s\nAPI version: %s\nkvd version: %s\n",
				member.EtcdVersion, etcd.APIVersion, version))
		}),
	})
	return t.executeTree(root, moveSubcommandToFront(t, args))
}
