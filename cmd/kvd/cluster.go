package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/terminal"
	"kvd/internal/config"
	"kvd/internal/pki"
	"kvd/internal/provision"
)

func newClusterCommand(t *tool) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "cluster",
		Short: "Sets up a cluster with TLS and authentication",
		Long: `Sets up a cluster with TLS and authentication, one host at a time. Run these
commands as root.

  host1# kvd cluster create
  host2# echo TOKEN | kvd cluster join -

"kvd cluster create" prints the join token. If either command is interrupted,
run it again and it resumes. "kvd cluster reset" undoes either command, and
"kvd cluster recover" recovers a cluster from quorum loss or from a backup.`,
	}
	cmd.AddCommand(newClusterCreateCommand(t), newClusterJoinCommand(t), newClusterResetCommand(t), newClusterRecoverCommand(t))
	return cmd
}

const createHelp = `Bootstraps a new cluster with this host as its first member. The command creates
the cluster's CA and this member's certificates, and writes the settings to
/etc/kvd/kvd.toml.d/cluster.toml. It then starts the service, enables
authentication, and prints the join command for the next hosts. On the local
socket, this host's root user acts as the cluster's root user and needs no
password.

A new cluster compacts revisions that are older than an hour, unless the flag or
the option auto-compaction-retention has another value. 0 keeps all revisions.
Hosts that join inherit the setting.

If this host already runs a single-member cluster, the member is restarted and
keeps its data. Its clients then need TLS, a certificate and a role. If a key
was ever written, auto-compaction is enabled only on request.

If this host's member belongs to a larger cluster, the command starts an online
migration to the built-in CA. It creates the CA on this host. Then run
"kvd cluster join" on the other hosts, one at a time, so that each gets
certificates from the new CA. Clients are not affected.

With --ca-cert, the cluster's CA is signed by a parent CA, such as your
organization's. Clients that trust the parent CA then also trust the members.
Members trust only the cluster's CA.

If you also give --cert, --key and --member-hostname, each host uses a
certificate from your external CA, and the cluster issues none. Pass the same
flags to "kvd cluster join".`

func newClusterCreateCommand(t *tool) *cobra.Command {
	o := newClusterOptions()
	cmd := &cobra.Command{
		Use:   "create",
		Short: "Bootstraps a new cluster with this host as its first member",
		Long:  createHelp,
		Run: t.run(func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				o.FlagErrors = append(o.FlagErrors, fmt.Errorf("kvd cluster create takes no arguments, but got %q", args))
			}
			return withPlanStatus(provision.Create(cmd.Context(), &o.Options, o.console(t)))
		}),
	}
	o.bind(cmd, "default: the address of the default route")
	o.bindDryRun(cmd)
	o.bindParentCA(cmd)
	cmd.Flags().StringVar(&o.Retention, provision.RetentionOption, "",
		"How long to keep old revisions, or 0 to keep all; joining hosts inherit the setting (default: 1h for a new cluster)")
	cmd.Flags().BoolVar(&o.AutoRejoin, "auto-rejoin", false,
		"Make a member whose data is missing or damaged replace itself; joining hosts inherit the setting")
	cmd.Flags().BoolVar(&o.Autopilot, "autopilot", false,
		"Replace a voter that stays down with a spare; joining hosts inherit the setting")
	cmd.Flags().BoolVar(&o.NewCA, "new-authority", false,
		"Create a new CA for this host's cluster after all copies of its CA keys were lost")
	o.deferFlagErrors(cmd, t)
	return cmd
}

const joinHelp = `Adds this host to the cluster that created a join token. The command obtains
certificates from the cluster, writes the settings to
/etc/kvd/kvd.toml.d/cluster.toml, and starts the service. It then waits until
the member has caught up and become a voter. The command verifies that a server
belongs to the cluster before it sends the token's secret or any other data.

A new host inherits the cluster's settings, such as the backup, the audit log,
compaction and the limits, unless it has set them itself. If it lacks a file that
they need, the command says so and changes nothing.

You can also run this command on an existing member to get new certificates. Do
so if the member's address has changed, or if its certificates are lost or were
issued by an earlier CA. The member keeps its data.

The command also replaces a member. It moves this host's data aside if the data
is damaged, or if it is left over from before a removal, recovery or restore. It
removes a member with this host's name if that member is down and the others
have quorum. It shows this plan and asks for confirmation first. --yes does not
give up data for a cluster that shows no link to that data.

Run the line that "kvctl cluster invite" prints. With sudo, put it after the pipe:

  echo TOKEN | sudo kvd cluster join -

"-" reads the token from standard input, and prompts then use the terminal. The
token can also be in --token-file or ` + provision.TokenVariable + `. It is accepted as the
argument too, but every user of the host can see a command's arguments.`

func newClusterJoinCommand(t *tool) *cobra.Command {
	o := newClusterOptions()
	var tokenFile string
	cmd := &cobra.Command{
		Use:   "join [TOKEN | -]",
		Short: "Adds this host to a cluster, using a join token",
		Long:  joinHelp,
		Run: t.run(func(cmd *cobra.Command, args []string) error {
			token, err := readToken(args, tokenFile, t.in)
			if err != nil {
				o.FlagErrors = append(o.FlagErrors, err)
			}
			if o.CACert != "" && !o.External.Given() {
				o.FlagErrors = append(o.FlagErrors, errors.New("--ca-cert requires --cert; "+
					"a cluster with the built-in CA sends the joining host its CA certificates"))
			}
			c := o.console(t)
			// The token has used up standard input. A command whose output is redirected must not wait for a reply.
			if slices.Equal(args, []string{"-"}) && terminal.WritesToTerminal(t.out) {
				if keyboard, err := os.Open("/dev/tty"); err == nil {
					defer keyboard.Close()
					c.in = keyboard
				}
			}
			return withPlanStatus(provision.Join(cmd.Context(), &o.Options, token, c))
		}),
	}
	o.bind(cmd, "default: the source address of the route to the cluster")
	o.bindDryRun(cmd)
	cmd.Flags().StringVar(&tokenFile, "token-file", "", "File that contains the join token")
	cmd.Flags().StringVar(&o.CACert, "ca-cert", "", "With --cert: certificates of the external CA that all members trust")
	cmd.Flags().BoolVar(&o.Spare, "spare", false,
		"Join as a spare, which holds all data and votes only after autopilot promotes it in place of a dead voter")
	cmd.Flags().BoolVar(&o.TieBreaker, "tie-breaker", false, "Join as the tie-breaker for two main hosts. "+
		"It votes and stores all data, but does not stay leader")
	o.bindExternal(cmd)
	cmd.Flags().DurationVar(&o.Wait, "wait", 10*time.Minute, "How long to wait for the member to become a voter")
	o.deferFlagErrors(cmd, t)
	return cmd
}

func newClusterResetCommand(t *tool) *cobra.Command {
	o := newClusterOptions()
	cmd := &cobra.Command{
		Use:   "reset",
		Short: `Undoes "kvd cluster create" or "kvd cluster join" on this host`,
		Long: `Undoes "kvd cluster create" or "kvd cluster join" on this host. The command
stops and disables the service. It moves the member's data, certificates and
keys aside within the data directory. It also removes the settings that those
commands added to the configuration. It deletes no data. It shows these
steps and asks for confirmation first.

The command fails if the member is running and its cluster has other members.
Run "kvctl member remove" first.`,
		Args: cobra.NoArgs,
		Run: t.run(func(cmd *cobra.Command, _ []string) error {
			return withPlanStatus(provision.Reset(cmd.Context(), &o.Options, o.console(t)))
		}),
	}
	cmd.Flags().StringVar(&o.ConfigFile, "config-file", config.DefaultFile, "The member's configuration file")
	cmd.Flags().BoolVar(&o.Yes, "yes", false, "Do not ask for confirmation")
	cmd.Flags().BoolVar(&o.NoStart, "no-stop", false, "Do not stop or disable the service; stop the member manually first")
	return cmd
}

// withPlanStatus gives the problems that planning has found their own exit code.
func withPlanStatus(err error) error {
	if _, isPlan := errors.AsType[provision.PlanError](err); isPlan {
		return cli.Fail(config.ExitStatus, err)
	}
	return err
}

// clusterOptions binds the options of the cluster commands to flags.
type clusterOptions struct{ provision.Options }

func newClusterOptions() *clusterOptions {
	return &clusterOptions{provision.Options{Environ: config.EnvironWithout(provision.TokenVariable)}}
}

// deferredFlag wraps a flag so that an invalid value is recorded instead of aborting the parse. The
// command then reports all errors at once.
type deferredFlag struct {
	pflag.Value
	name    string
	options *clusterOptions
}

// Set implements pflag.Value.
func (f deferredFlag) Set(text string) error {
	if err := f.Value.Set(text); err != nil {
		f.options.FlagErrors = append(f.options.FlagErrors, fmt.Errorf("--%s: %w", f.name, err))
	}
	return nil
}

// bind adds the flags that create, join and recover share. address describes the default of --address.
func (o *clusterOptions) bind(cmd *cobra.Command, address string) {
	flags := cmd.Flags()
	flags.StringVar(&o.ConfigFile, "config-file", config.DefaultFile,
		"The member's configuration file; the settings go to FILE.d/cluster.toml")
	flags.StringVar(&o.Address, "address", "", "IP address at which the other hosts reach this host ("+address+")")
	flags.StringVar(&o.Name, "name", "", "Name of this member (default: the host name)")
	flags.Uint16Var(&o.ClientPort, "client-port", 2379, "Port for client connections")
	flags.Uint16Var(&o.PeerPort, "peer-port", 2380, "Port for connections between members")
	flags.BoolVar(&o.Yes, "yes", false, "Do not prompt, and allow a running member to be restarted")
	flags.BoolVar(&o.Ask, "ask", false, "Always ask for confirmation before making changes")
	flags.BoolVar(&o.NoStart, "no-start", false,
		"Do not start the service; start the member manually, then run the command again")
	o.Given = flags.Changed
}

func (o *clusterOptions) bindDryRun(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&o.DryRun, "dry-run", false,
		"Show what the command would do, and change nothing on this host or in the cluster")
}

// bindParentCA adds the flags for a parent CA and for external certificates.
func (o *clusterOptions) bindParentCA(cmd *cobra.Command) {
	cmd.Flags().StringVar(&o.CACert, "ca-cert", "",
		"Certificate chain, up to the root, of a parent CA that signs the cluster's CA")
	cmd.Flags().StringVar(&o.CAKey, "ca-key", "",
		"Private key of the parent CA, which is read once; omit it to sign the request elsewhere")
	o.bindExternal(cmd)
}

// deferFlagErrors makes cmd collect invalid flag values in FlagErrors. It must be called after all
// flags are added.
func (o *clusterOptions) deferFlagErrors(cmd *cobra.Command, t *tool) {
	cmd.Flags().VisitAll(func(f *pflag.Flag) { f.Value = deferredFlag{f.Value, f.Name, o} })
	cmd.SetFlagErrorFunc(func(_ *cobra.Command, err error) error {
		t.outcome = cli.Fail(config.ExitStatus, err)
		return err
	})
}

func (o *clusterOptions) bindExternal(cmd *cobra.Command) {
	f := &o.External
	cmd.Flags().StringVar(&f.Cert, "cert", "", "This host's certificate from an external CA, "+
		"used instead of the built-in CA; kvd reads the file in place and reloads it when it is renewed")
	cmd.Flags().StringVar(&f.Key, "key", "", "With --cert: the certificate's private key")
	cmd.Flags().StringVar(&f.Hostname, "member-hostname", "",
		"With --cert: a host name that appears in the certificates of all members and in no others")
}

// readToken reads the join token from the argument, from standard input if the argument is "-", or
// from file. If none of those is given, it reads the environment.
func readToken(args []string, file string, in io.Reader) (pki.Token, error) {
	switch {
	case len(args) > 1:
		return pki.Token{}, fmt.Errorf("expected the join token as the only argument, but got %d arguments", len(args))
	case len(args) == 1 && file != "":
		return pki.Token{}, errors.New("--token-file cannot be combined with a token argument")
	case len(args) == 1 && args[0] == "-":
		return provision.FindToken(in, "standard input")
	case len(args) == 1:
		return pki.ParseToken(args[0])
	case file != "":
		f, err := os.Open(file)
		if err != nil {
			return pki.Token{}, fmt.Errorf("--token-file: %w", err)
		}
		defer f.Close()
		return provision.FindToken(f, file)
	case os.Getenv(provision.TokenVariable) != "":
		return provision.FindToken(strings.NewReader(os.Getenv(provision.TokenVariable)), provision.TokenVariable)
	}
	return pki.Token{}, fmt.Errorf(`a join token is required: pass it on standard input ("-"), `+
		`with --token-file or in %s; "kvctl cluster invite" creates one`, provision.TokenVariable)
}

func (o *clusterOptions) console(t *tool) console { return console{in: t.in, out: t.out, yes: o.Yes} }
