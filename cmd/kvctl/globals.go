package main

import (
	"cmp"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/bounded"
)

// globals holds the flags that every command accepts.
type globals struct {
	context         string
	endpoints       []string
	dialTimeout     time.Duration
	commandTimeout  time.Duration
	keepaliveTime   time.Duration
	keepaliveWait   time.Duration
	maxRequestBytes int
	maxRecvBytes    int

	insecureTransport bool
	insecureDiscovery bool
	skipVerify        bool
	cert, key, cacert string
	srvDomain         string
	srvName           string

	user, password, token string

	format string
	hex    bool
	debug  bool
}

// bind declares the global flags on the root command. They are hidden so that the help of each
// command does not repeat them. "kvctl options" lists them.
func (g *globals) bind(root *cobra.Command) {
	fs := root.PersistentFlags()
	fs.StringSliceVar(&g.endpoints, "endpoints", []string{defaultEndpoint}, "gRPC endpoints")
	fs.StringVar(&g.context, contextFlag, "",
		"directory with the endpoints and TLS files: a path, or a name in ~/.config/kvctl or /etc/kvctl")
	fs.BoolVar(&g.debug, "debug", false, "write client debug logs to standard error")
	fs.StringVarP(&g.format, "write-out", "w", "simple", "output format (fields, json, protobuf, simple, table)")
	fs.BoolVar(&g.hex, "hex", false, "print byte strings and IDs in hexadecimal")

	fs.DurationVar(&g.dialTimeout, "dial-timeout", 2*time.Second, "timeout for logging in when a connection is opened")
	fs.DurationVar(&g.commandTimeout, "command-timeout", 5*time.Second, "timeout for short commands, excluding the dial timeout")
	fs.DurationVar(&g.keepaliveTime, "keepalive-time", 2*time.Second, "interval between keepalive probes on an idle connection")
	fs.DurationVar(&g.keepaliveWait, "keepalive-timeout", 6*time.Second, "timeout for the response to a keepalive probe")
	fs.IntVar(&g.maxRequestBytes, "max-request-bytes", 0, "maximum request size in bytes (0 for 2 MiB)")
	fs.IntVar(&g.maxRecvBytes, "max-recv-bytes", 0, "maximum response size in bytes (0 for math.MaxInt32)")

	fs.BoolVar(&g.insecureTransport, "insecure-transport", true, "connect without TLS unless the endpoint specifies it")
	fs.BoolVar(&g.insecureDiscovery, "insecure-discovery", true, "accept SRV records for endpoints without TLS")
	fs.BoolVar(&g.skipVerify, "insecure-skip-tls-verify", false, "skip verification of the server certificate (for testing only)")
	fs.StringVar(&g.cert, "cert", "", "file containing the client TLS certificate")
	fs.StringVar(&g.key, "key", "", "file containing the client TLS private key")
	fs.StringVar(&g.cacert, "cacert", "", "file containing the CA certificates for verifying servers")
	fs.StringVarP(&g.srvDomain, "discovery-srv", "d", "", "domain to query for SRV records that list the endpoints")
	fs.StringVar(&g.srvName, "discovery-srv-name", "", "service name to query for DNS discovery")

	fs.StringVar(&g.user, "user", "", "username[:password]; prompts if no password is given")
	fs.StringVar(&g.password, "password", "", "password; if set, --user must not include one")
	fs.StringVar(&g.token, "auth-jwt-token", "", "JWT to authenticate with, instead of --user and --password")

	// Both calls fail only for an undeclared flag.
	_ = root.RegisterFlagCompletionFunc("write-out", cli.OneOf(cli.Formats()...))
	fs.VisitAll(func(f *pflag.Flag) { _ = fs.MarkHidden(f.Name) })
}

// maxRequestBytes returns the size of the largest request that the client sends. It also reads the flag's variables,
// because commands read their input before they call prepare.
func (p *program) maxRequestBytes() int64 {
	limit := int64(p.globals.maxRequestBytes)
	for _, prefix := range envPrefixes {
		n, _ := strconv.ParseInt(p.getenv(envName(prefix, "max-request-bytes")), 0, 64) // prepare reports an invalid value.
		limit = cmp.Or(limit, n)
	}
	if limit <= 0 {
		return 2 << 20 // the default of etcd's client
	}
	return min(limit, bounded.MessageBytes)
}

// requestedFormat returns the output format, also to a command that prompts or prints without having called prepare.
func (p *program) requestedFormat(cmd *cobra.Command) string {
	if cmd.Flags().Changed("write-out") {
		return p.globals.format
	}
	return cmp.Or(p.getenv("KVCTL_WRITE_OUT"), p.getenv("ETCDCTL_WRITE_OUT"))
}

// maxInputBytes limits the input for one request. An escape sequence takes up to ten characters for a byte.
func (p *program) maxInputBytes() int64 { return max(bounded.FileBytes, 10*p.maxRequestBytes()) }

// envPrefixes lists the prefixes of environment variables in order of precedence. ETCDCTL_ is
// included so that an environment set up for etcdctl also works for kvctl.
var envPrefixes = []string{"KVCTL_", "ETCDCTL_"}

func envName(prefix, flag string) string {
	return prefix + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
}

// fromEnvironment sets flags from environment variables. As in etcdctl, setting both a flag and its
// variable is an error, because the intent is ambiguous. It returns the variables that have one of
// envPrefixes but match no flag.
func fromEnvironment(fs *pflag.FlagSet, environ []string) (unknown []string, err error) {
	env := map[string]string{}
	for _, e := range environ {
		name, value, _ := strings.Cut(e, "=")
		env[name] = value
	}
	known := map[string]bool{}
	for _, prefix := range envPrefixes {
		known[prefix+"WATCH_KEY"], known[prefix+"WATCH_RANGE_END"] = true, true
	}
	fs.VisitAll(func(f *pflag.Flag) {
		if f.Name == contextFlag {
			return
		}
		given := f.Changed
		for _, prefix := range envPrefixes {
			name := envName(prefix, f.Name)
			known[name] = true
			value, present := env[name]
			if given && present && err == nil {
				err = cli.Failf(cli.ExitError, "conflicting environment variable %s is shadowed by the command-line flag "+
					"--%s (unset the variable or drop the flag)", name, f.Name)
			}
			if !f.Changed && value != "" && err == nil {
				if bad := fs.Set(f.Name, value); bad != nil {
					err = cli.Failf(cli.ExitBadArgs, "invalid value %q for %s: %w", value, name, bad)
				}
			}
		}
	})
	for _, e := range environ {
		name, _, _ := strings.Cut(e, "=")
		for _, prefix := range envPrefixes {
			if strings.HasPrefix(name, prefix) && !known[name] {
				unknown = append(unknown, e)
			}
		}
	}
	return unknown, err
}

func newOptionsCommand(p *program) *cobra.Command {
	return &cobra.Command{
		Use:     "options",
		Short:   "Lists the global flags",
		GroupID: groupUtility,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			if err := cli.CheckArguments(cmd, args); err != nil {
				return err
			}
			if p.isJSON {
				return cli.UnsupportedFormat("json")
			}
			shown := pflag.NewFlagSet("global", pflag.ContinueOnError)
			cmd.Root().PersistentFlags().VisitAll(func(f *pflag.Flag) {
				visible := *f
				visible.Hidden = false
				shown.AddFlag(&visible)
			})
			text := "The following options can be passed to any command:\n\n" + cli.WrapHelp(shown.FlagUsages())
			return p.write(p.out, []byte(text))
		}),
	}
}
