package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/internal/cli"
	"kvd/internal/cluster/provision"
	"kvd/internal/config"
	"kvd/internal/pki"
)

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

// bind adds the flags that create and join share. address describes the default of --address.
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
	flags.BoolVar(&o.DryRun, "dry-run", false,
		"Show what the command would do, and change nothing on this host or in the cluster")
	flags.BoolVar(&o.NoStart, "no-start", false,
		"Do not start the service; start the member manually, then run the command again")
	o.Given = flags.Changed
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
	return pki.Token{}, fmt.Errorf(`a join token is required: pass it as the argument, on standard input ("-"), `+
		`with --token-file or in %s; "kvctl cluster invite" creates one`, provision.TokenVariable)
}

func (o *clusterOptions) console(t *tool) console { return console{in: t.in, out: t.out, yes: o.Yes} }
