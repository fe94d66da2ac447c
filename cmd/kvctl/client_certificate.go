package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/apiclient"
	"kvd/internal/pki/adminclient"
)

// defaultClientValidity is the default lifetime of a client certificate. Client certificates are
// not renewed automatically.
const defaultClientValidity = 365 * 24 * time.Hour

// clientCertificateOptions holds the flags of "client-certificate".
type clientCertificateOptions struct {
	dir     string
	role    string
	life    time.Duration
	purpose string
	sealed  bool
}

func newClientCertificateCommand(p *program) *cobra.Command {
	var o clientCertificateOptions
	cmd := &cobra.Command{
		Use:   "client-certificate NAME",
		Short: "Issues a client certificate that authenticates as a user",
		Long: `Issues a client certificate that authenticates as the user NAME, without a password, and
creates the user if necessary. Run it on a member that holds the CA keys.

The command writes NAME.crt, NAME.key and ca.crt, readable only by their owner. Run it
again to renew the certificate. Renewal keeps the private key, and the owner and mode of
the files. Restart the application afterward, because many read the files only once.

The certificate authenticates gRPC requests, which etcd clients use. While authentication
is enabled, kvd rejects the certificate in HTTP/JSON requests. Clients such as curl and
Patroni must then also log in with a password. Set one with "kvctl user passwd NAME".`,
		Example: `  kvctl client-certificate app --role=app --dir=/etc/app
  kvctl client-certificate kubernetes --for=kubernetes --dir=/etc/kubernetes/pki/etcd`,
		GroupID: groupAuth,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			if err := o.check(args); err != nil {
				return cli.Fail(cli.ExitBadArgs, err)
			}
			s, err := p.prepare(cmd)
			if err != nil {
				return err
			}
			return o.run(s.silenceLog(), args[0])
		}),
	}
	cmd.Flags().StringVar(&o.dir, "dir", ".", "directory for the output files")
	cmd.Flags().StringVar(&o.role, "role", "", "role to grant to the user")
	cmd.Flags().DurationVar(&o.life, "ttl", defaultClientValidity, "lifetime of the certificate")
	cmd.Flags().StringVar(&o.purpose, "for", "", "also print the flags for this client: etcdctl or kubernetes")
	cmd.Flags().BoolVar(&o.sealed, "systemd", false,
		"write the key as an encrypted systemd credential that only units on this host can read")
	_ = cmd.RegisterFlagCompletionFunc("for", cli.OneOf("etcdctl", kubernetes)) // the flag is declared above
	return cmd
}

// check validates the command line and reports all errors together.
func (o *clientCertificateOptions) check(args []string) error {
	var errs []error
	if len(args) != 1 {
		errs = append(errs, fmt.Errorf("client-certificate takes one user name, but got %d arguments", len(args)))
	} else if err := adminclient.CheckUserName(args[0]); err != nil {
		errs = append(errs, err)
	}
	if o.life <= 0 {
		errs = append(errs, fmt.Errorf("--ttl=%v: the lifetime must be positive", o.life))
	}
	if o.purpose != "" && o.purpose != "etcdctl" && o.purpose != kubernetes {
		errs = append(errs, fmt.Errorf("--for=%s: must be etcdctl or %s", o.purpose, kubernetes))
	}
	if o.purpose != "" && o.sealed {
		errs = append(errs, errors.New("--for cannot be used with --systemd, because the printed flags need an unencrypted key file"))
	}
	return errors.Join(errs...)
}

func (o *clientCertificateOptions) run(s *session, user string) error {
	if err := s.caClient().CheckSigner(); err != nil {
		return err // fail before creating a user that cannot get a certificate
	}
	out, err := adminclient.MakeOutputDir(o.dir)
	if err != nil {
		return withFileExitCode(err)
	}
	if err := s.call(func(ctx context.Context, c *clientv3.Client) error { return o.ensureUser(ctx, c, user) }); err != nil {
		return err
	}
	if o.sealed {
		return o.seal(s, out, user)
	}
	files, err := s.caClient().IssueClient(out, user, o.life)
	if err != nil {
		return withFileExitCode(err)
	}
	expiry := files.NotAfter.Local().Format(time.DateTime)
	err = s.printLine("Certificate for %s, valid until %s:\n\n  %s\n  %s\n  %s\n", user, expiry, files.Cert, files.Key, files.CA)
	if err != nil {
		return err
	}
	s.adviseRestart(files)
	if o.purpose == "" {
		return nil
	}
	endpoints, err := s.clientURLs()
	if err != nil {
		return err
	}
	if o.purpose == kubernetes {
		return s.printLine("kube-apiserver:\n\n%s", kubernetesFlags(files, endpoints))
	}
	return s.printLine("etcdctl:\n\n%s", etcdctlFlags(files, endpoints))
}

// ensureUser creates the user with the role that the flags select.
func (o *clientCertificateOptions) ensureUser(ctx context.Context, c *clientv3.Client, user string) error {
	role := o.role
	if role == "" && o.purpose == kubernetes {
		role = apiclient.KubernetesRole
		if err := apiclient.EnsureKubernetesRole(ctx, c); err != nil {
			return fmt.Errorf("role %s: %w", role, err)
		}
	}
	return apiclient.EnsureUser(ctx, c, user, role)
}

// seal issues the certificate and writes the key as a credential that only systemd on this host can
// decrypt.
func (o *clientCertificateOptions) seal(s *session, out adminclient.OutputDir, user string) error {
	files, err := s.caClient().IssueSealedClient(out, user, o.life)
	if errors.Is(err, adminclient.ErrEncrypt) {
		return &cli.Error{
			Code: cli.ExitError, Err: err,
			Hint: "this requires root and systemd 250 or later; omit --systemd to write an unencrypted key file",
		}
	}
	if err != nil {
		return withFileExitCode(err)
	}
	defer s.adviseRestart(files)
	return s.printLine("Certificate for %s, valid until %s.\nAdd these lines to the application's unit. "+
		"The files appear in $CREDENTIALS_DIRECTORY.\n\n"+
		"  LoadCredential=%[1]s.crt:%[3]s\n  LoadCredential=ca.crt:%[4]s\n  LoadCredentialEncrypted=%[1]s.key:%[5]s\n",
		user, files.NotAfter.Local().Format(time.DateTime), files.Cert, files.CA, files.Key)
}

// adviseRestart says what a renewal leaves to the operator.
func (s *session) adviseRestart(files *adminclient.ClientFiles) {
	if files.Renewed {
		s.warnf("Restart the applications that use these files. To see which certificates are in use, run: kvctl cluster certificates\n")
	}
}

func etcdctlFlags(f *adminclient.ClientFiles, endpoints []string) string {
	return flagLines("--endpoints="+strings.Join(endpoints, ","), "--cacert="+f.CA, "--cert="+f.Cert, "--key="+f.Key)
}

// kubernetes is the value of --for that selects kube-apiserver.
const kubernetes = "kubernetes"

// kubernetesFlags returns the flags for kube-apiserver, followed by the setting that the members
// need. Compaction requires the root role, so kube-apiserver cannot compact, and auto-compaction is
// off by default.
func kubernetesFlags(f *adminclient.ClientFiles, endpoints []string) string {
	return flagLines("--etcd-servers="+strings.Join(endpoints, ","), "--etcd-cafile="+f.CA, "--etcd-certfile="+f.Cert,
		"--etcd-keyfile="+f.Key, "--etcd-compaction-interval=0") +
		"\nThese flags disable compaction by kube-apiserver. Enable auto-compaction in the kvd.toml of\n" +
		"every member, or the database will grow until it reaches its quota:\n\n  auto-compaction-retention = \"5m\"\n"
}
