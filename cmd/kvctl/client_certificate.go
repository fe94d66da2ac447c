package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/apiclient"
	"kvd/internal/client/certdir"
	"kvd/internal/pki/adminclient"
)

// defaultClientValidity is the default lifetime of a client certificate.
const defaultClientValidity = 365 * 24 * time.Hour

// clientCertificateOptions holds the flags of "client-certificate".
type clientCertificateOptions struct {
	dir     string
	role    string
	life    time.Duration
	purpose string
	sealed  bool

	renewable bool
	renew     bool
}

func newClientCertificateCommand(p *program) *cobra.Command {
	var o clientCertificateOptions
	cmd := &cobra.Command{
		Use:   "client-certificate NAME",
		Short: "Issues a client certificate that authenticates as a user",
		Long: `Issues a client certificate that authenticates as the user NAME, without a password, and
creates the user if necessary. Run it on a member that holds the CA keys.

The command writes NAME.crt, NAME.key and ca.crt, readable only by their owner. Run it
again to renew the certificate. In the first third of its lifetime, the certificate stays
the same unless its CA or --ttl has changed. Renewal keeps the owner and mode of the files,
and the private key unless the certificate is revoked or expired. Restart the application
afterward, because many read the files only once.

With --renewable, the application's host can renew the certificate itself. Copy the
directory to /etc/kvctl/NAME there, and enable kvd-renew@NAME.timer. That timer runs this
command with --renew and without NAME every hour, so choose a --ttl of at least a day. After
half of its lifetime, the certificate is replaced by one with the same key, user and
lifetime. A stolen renewable key works until you revoke it, so do not give one to a person.

--renewable and --for=kvctl also write the file "endpoints", so that "kvctl --context" can
use the directory.

The certificate authenticates gRPC requests, which etcd clients use. While authentication
is enabled, kvd rejects the certificate in HTTP/JSON requests. Clients such as curl and
Patroni must then also log in with a password. Set one with "kvctl user passwd NAME".`,
		Example: `  kvctl client-certificate app --role=app --dir=/etc/app
  kvctl client-certificate app --role=app --renewable --dir=app
  kvctl client-certificate --renew --dir=/etc/kvctl/app
  kvctl client-certificate alice --role=root --for=kvctl --dir=production
  kvctl client-certificate kubernetes --for=kubernetes --dir=/etc/kubernetes/pki/etcd`,
		GroupID: groupAuth,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			if o.renew {
				return renewCertificate(p, cmd, args, o.dir)
			}
			if !cmd.Flags().Changed("renewable") && len(args) == 1 && !o.sealed {
				o.renewable = adminclient.OutputDir(o.dir).HasRenewable(args[0])
			}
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
	cmd.Flags().StringVar(&o.purpose, "for", "", "also print the flags for this client: kvctl, etcdctl or kubernetes")
	cmd.Flags().BoolVar(&o.sealed, "systemd", false,
		"write the key as an encrypted systemd credential that only units on this host can read")
	cmd.Flags().BoolVar(&o.renewable, "renewable", false,
		"let the holder of the key renew the certificate (the default if it replaces a renewable one)")
	cmd.Flags().BoolVar(&o.renew, "renew", false, "renew the certificate in --dir if it is due; works on any host")
	_ = cmd.RegisterFlagCompletionFunc("for", cli.OneOf("kvctl", "etcdctl", kubernetes)) // the flag is declared above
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
	if !slices.Contains([]string{"", "kvctl", "etcdctl", kubernetes}, o.purpose) {
		errs = append(errs, fmt.Errorf("--for=%s: must be etcdctl or %s, or kvctl for a context", o.purpose, kubernetes))
	}
	if o.purpose != "" && o.sealed {
		errs = append(errs, errors.New("--for cannot be used with --systemd, because the printed flags need an unencrypted key file"))
	}
	if o.renewable && o.sealed {
		errs = append(errs, errors.New("--renewable cannot be used with --systemd, because the renewal needs an unencrypted key file"))
	}
	parent, name := filepath.Split(filepath.Clean(o.dir))
	if o.renewable && parent == certdir.SystemParent+"/" && strings.Contains(name, `\`) {
		errs = append(errs, fmt.Errorf("--dir=%s: kvd-renew@.service rejects a name with a backslash; choose another name", o.dir))
	}
	return errors.Join(errs...)
}

type renewalOutput struct {
	User    string    `json:"user"`
	Renewed bool      `json:"renewed"`
	Expires time.Time `json:"expires"`
	Due     time.Time `json:"next_renewal"`
}

// renewCertificate implements --renew. It ignores the environment, because the directory names the cluster.
func renewCertificate(p *program, cmd *cobra.Command, args []string, dir string) error {
	var surplus []string
	cmd.Flags().Visit(func(f *pflag.Flag) {
		if !slices.Contains([]string{"renew", "dir", "command-timeout", "write-out"}, f.Name) {
			surplus = append(surplus, "--"+f.Name)
		}
	})
	surplus = append(surplus, args...)
	if len(surplus) > 0 {
		return cli.Failf(cli.ExitBadArgs, "--renew takes the user and the cluster from --dir, so omit %s; "+
			"to issue a renewable certificate, use --renewable", strings.Join(surplus, " and "))
	}
	if err := cli.CheckPaths(cmd, args, p.getenv); err != nil {
		return err
	}
	ctx, cancel := cli.InterruptContext()
	defer cancel()
	r, err := certdir.Renew(ctx, dir, p.globals.commandTimeout)
	if err != nil {
		return err
	}
	expiry := r.NotAfter.Local().Format(time.DateTime)
	output := renewalOutput{r.User, r.Renewed, r.NotAfter, r.DueAt()}
	if r.Renewed {
		return p.printResult(output, "Renewed the certificate for %s. It is valid until %s.", r.User, expiry)
	}
	return p.printResult(output, "The certificate for %s is valid until %s, and will be renewed after %s.",
		r.User, expiry, r.DueAt().Local().Format(time.DateTime))
}

type issuedOutput struct {
	User      string    `json:"user"`
	Cert      string    `json:"cert_file"`
	Key       string    `json:"key_file"`
	CA        string    `json:"ca_file"`
	Expires   time.Time `json:"expires"`
	Changed   bool      `json:"changed"`
	Endpoints []string  `json:"endpoints,omitempty"`
}

func newIssuedOutput(user string, f *adminclient.ClientFiles, endpoints []string) issuedOutput {
	return issuedOutput{user, f.Cert, f.Key, f.CA, f.NotAfter, !f.Unchanged, endpoints}
}

func (o *clientCertificateOptions) run(s *session, user string) error {
	if err := s.caClient().CheckSigner(); err != nil {
		return err // fail before creating a user that cannot get a certificate
	}
	out, err := adminclient.MakeOutputDir(o.dir)
	if err != nil {
		return withFileExitCode(err)
	}
	dir := &certdir.Dir{Path: string(out), User: user}
	if o.writesContext() && !out.HasRenewable(user) {
		if err := dir.CheckExclusive(); err != nil {
			return cli.Fail(cli.ExitBadArgs, err)
		}
	}
	if err := s.call(func(ctx context.Context, c *clientv3.Client) error { return o.ensureUser(ctx, c, user) }); err != nil {
		return err
	}
	if o.sealed {
		return o.seal(s, out, user)
	}
	files, err := s.caClient().IssueClient(out, user, o.life, o.renewable)
	if err != nil {
		return withFileExitCode(err)
	}
	expiry := files.NotAfter.Local().Format(time.DateTime)
	err = s.printLine("Certificate for %s, valid until %s:\n\n  %s\n  %s\n  %s\n", user, expiry, files.Cert, files.Key, files.CA)
	if err != nil {
		return err
	}
	s.adviseDeployment(files)
	if o.purpose == "" && !o.renewable {
		return s.printText(newIssuedOutput(user, files, nil), "")
	}
	dir.Endpoints, err = s.clientURLs()
	if err != nil {
		return err
	}
	if o.writesContext() {
		if err := dir.SaveEndpoints(); err != nil {
			return cli.Fail(cli.ExitIO, err)
		}
	}
	return s.printResult(newIssuedOutput(user, files, dir.Endpoints), "%s", o.instructions(files, dir))
}

func (o *clientCertificateOptions) writesContext() bool { return o.renewable || o.purpose == "kvctl" }

// instructions says how to use the files.
func (o *clientCertificateOptions) instructions(files *adminclient.ClientFiles, dir *certdir.Dir) string {
	var paragraphs []string
	switch o.purpose {
	case kubernetes:
		paragraphs = append(paragraphs, "kube-apiserver:\n\n"+kubernetesFlags(files, dir.Endpoints))
	case "etcdctl":
		paragraphs = append(paragraphs, "etcdctl:\n\n"+etcdctlFlags(files, dir.Endpoints))
	case "kvctl":
		paragraphs = append(paragraphs, "Copy the directory to ~/.config/kvctl/NAME, and run:\n\n  kvctl --context=NAME status\n")
	}
	if o.renewable {
		paragraphs = append(paragraphs, "For automatic renewal, copy the directory to "+certdir.SystemParent+
			"/NAME on the application's host, and run:\n\n  systemctl enable --now kvd-renew@NAME.timer\n")
	}
	return strings.Join(paragraphs, "\n")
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
	defer s.adviseDeployment(files)
	return s.printResult(newIssuedOutput(user, files, nil), "Certificate for %s, valid until %s.\n"+
		"Add these lines to the application's unit. The files appear in $CREDENTIALS_DIRECTORY.\n\n"+
		"  LoadCredential=%[1]s.crt:%[3]s\n  LoadCredential=ca.crt:%[4]s\n  LoadCredentialEncrypted=%[1]s.key:%[5]s\n",
		user, files.NotAfter.Local().Format(time.DateTime), files.Cert, files.CA, files.Key)
}

// adviseDeployment says what the replacement of a certificate leaves to the operator.
func (s *session) adviseDeployment(files *adminclient.ClientFiles) {
	if ports := describePorts(files.Ports); ports != "" {
		s.warnf("Warning: the files may not work at every member.%s\n", ports)
	}
	if files.KeyReplaced {
		s.warnf("%s has a new key, because the previous certificate was revoked, expired or outdated. Deploy it too.\n", files.Key)
	}
	if files.Unchanged {
		s.warnf("The files were up to date, and have not changed.\n")
	}
	if files.Renewed {
		s.warnf("Restart the applications that use these files. To see which certificates are in use, run %s\n",
			s.kvctl("cluster certificates"))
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
