package main

import (
	"bytes"
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/cmd/internal/company"
	"kvd/internal/atomicfile"
)

// defaultClientLife is how long a program's certificate is good. Nobody renews it unasked.
const defaultClientLife = 365 * 24 * time.Hour

// clientCertificateOptions are the flags of "client-certificate".
type clientCertificateOptions struct {
	dir     string
	role    string
	life    time.Duration
	purpose string
	sealed  bool
}

// kubernetes is what kube-apiserver reads and writes.
const (
	kubernetes       = "kubernetes"
	kubernetesPrefix = "/registry/"
)

func newClientCertificateCommand(p *program) *cobra.Command {
	var o clientCertificateOptions
	cmd := &cobra.Command{
		Use:   "client-certificate NAME",
		Short: "Makes a certificate by which a program is a user",
		Long: `Makes a certificate by which a program is the user NAME, without a password, and that
user, if there is none. Run it on a host that holds the cluster's authority.

It writes NAME.crt, NAME.key and ca.crt, which their owner alone may read. Run it again
to renew the certificate: the key stays, so the program may read the files at any time.

The certificate names the user in gRPC, which etcd's clients speak. A request in JSON, as from
curl, is refused with it while authentication is on: that takes a password and its token.`,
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
			return o.run(s, args[0])
		}),
	}
	cmd.Flags().StringVar(&o.dir, "dir", ".", "directory to write into")
	cmd.Flags().StringVar(&o.role, "role", "", "role that the user gets")
	cmd.Flags().DurationVar(&o.life, "ttl", defaultClientLife, "time until the certificate ends")
	cmd.Flags().StringVar(&o.purpose, "for", "", "program to print the flags of: etcdctl or kubernetes")
	cmd.Flags().BoolVar(&o.sealed, "systemd", false, "write the key as an encrypted credential of systemd, which only units of this host can read")
	_ = cmd.RegisterFlagCompletionFunc("for", cli.OneOf("etcdctl", kubernetes)) // the flag is there
	return cmd
}

// check returns all faults of the command line.
func (o *clientCertificateOptions) check(args []string) error {
	var faults []error
	if len(args) != 1 {
		faults = append(faults, fmt.Errorf("client-certificate takes the name of a user; %d arguments were given", len(args)))
	} else if err := checkFilesOf(args[0]); err != nil {
		faults = append(faults, err)
	}
	if o.life <= 0 {
		faults = append(faults, fmt.Errorf("--ttl=%v: a certificate has to live for a while", o.life))
	}
	if o.purpose != "" && o.purpose != "etcdctl" && o.purpose != kubernetes {
		faults = append(faults, fmt.Errorf("--for=%s: want etcdctl or %s", o.purpose, kubernetes))
	}
	if o.purpose != "" && o.sealed {
		faults = append(faults, errors.New("--for names files that can be read, and --systemd writes a key that cannot: choose one"))
	}
	return errors.Join(faults...)
}

// checkFilesOf returns why a user cannot have the files NAME.crt and NAME.key. taken are names that others have
// beside them.
func checkFilesOf(user string, taken ...string) error {
	if user == "" || strings.ContainsAny(user, "/ \t\n") || user[0] == '.' {
		return fmt.Errorf("%q is no name for a user with files", user)
	}
	if user == "ca" || slices.Contains(taken, user) {
		return fmt.Errorf("the files of a user %s would replace others of that name: choose another name", user)
	}
	return nil
}

func (o *clientCertificateOptions) run(s *session, user string) error {
	if err := s.administer(http.MethodGet, company.Page, nil, new(json.RawMessage)); err != nil {
		return err // before there is a user whom nobody can be
	}
	at, err := filepath.Abs(o.dir)
	if err != nil {
		return err
	}
	out := outputDirectory(at)
	if err := out.make(); err != nil {
		return cli.Fail(cli.ExitIO, err)
	}
	if err := o.makeUser(s, user); err != nil {
		return err
	}
	if o.sealed {
		return o.seal(s, out, user)
	}
	files, err := issueClient(s, out, user, o.life)
	if err != nil {
		return err
	}
	if err := s.say("%s, until %s:\n\n  %s\n  %s\n  %s\n", user, files.ends.Local().Format(time.DateTime), files.cert, files.key, files.authorities); err != nil {
		return err
	}
	if o.purpose == "" {
		return nil
	}
	endpoints, err := clientURLs(s)
	if err != nil {
		return err
	}
	if o.purpose == kubernetes {
		return s.say("kube-apiserver:\n\n%s", files.kubernetesFlags(endpoints))
	}
	return s.say("etcdctl:\n\n%s", files.etcdctlFlags(endpoints))
}

// makeUser makes the user and gives it the role. What is there already stays.
func (o *clientCertificateOptions) makeUser(s *session, user string) error {
	c, err := s.dial(s.log.Named("etcd-client"), s.spec.Endpoints...)
	if err != nil {
		return err
	}
	defer closeClient(c)
	ctx, cancel := s.context()
	defer cancel()
	role := o.role
	if role == "" && o.purpose == kubernetes {
		role = kubernetes
		if err := makeKubernetesRole(ctx, c); err != nil {
			return s.refused(cli.ExitError, fmt.Errorf("role %s: %w", role, err))
		}
	}
	if role != "" && role != rootName { // root is there without being made
		if _, err := c.RoleGet(ctx, role); err != nil { // else there would be a user without it
			return s.refused(cli.ExitError, fmt.Errorf("role %s: %w", role, err))
		}
	}
	users, err := c.UserList(ctx) // etcd's client would log a warning if it had to be told that the user is there
	if err == nil && !slices.Contains(users.Users, user) {
		_, err = c.UserAddWithOptions(ctx, user, "", &clientv3.UserAddOptions{NoPassword: true})
	}
	if err != nil && !errors.Is(err, rpctypes.ErrUserAlreadyExist) {
		return s.refused(cli.ExitError, fmt.Errorf("user %s: %w", user, err))
	}
	if role == "" {
		return nil
	}
	if _, err := c.UserGrantRole(ctx, user, role); err != nil {
		return s.refused(cli.ExitError, fmt.Errorf("role %s for user %s: %w", role, user, err))
	}
	return nil
}

// makeKubernetesRole makes a role for the keys of kube-apiserver.
func makeKubernetesRole(ctx context.Context, c *clientv3.Client) error {
	roles, err := c.RoleList(ctx)
	if err == nil && !slices.Contains(roles.Roles, kubernetes) {
		_, err = c.RoleAdd(ctx, kubernetes)
	}
	if err != nil && !errors.Is(err, rpctypes.ErrRoleAlreadyExist) {
		return err
	}
	for _, keys := range [][2]string{{kubernetesPrefix, clientv3.GetPrefixRangeEnd(kubernetesPrefix)}, {"compact_rev_key", ""}} {
		if _, err := c.RoleGrantPermission(ctx, kubernetes, keys[0], keys[1], clientv3.PermissionType(clientv3.PermReadWrite)); err != nil {
			return err
		}
	}
	return nil
}

// seal writes the key as a credential that only systemd on this host can decrypt.
func (o *clientCertificateOptions) seal(s *session, out outputDirectory, user string) error {
	key, request, err := newClientKey(user)
	if err != nil {
		return err
	}
	name := user + ".key"
	cmd := exec.Command("systemd-creds", "encrypt", "--name="+name, "-", "-")
	cmd.Stdin = bytes.NewReader(key)
	var sealed, said bytes.Buffer
	cmd.Stdout, cmd.Stderr = &sealed, &said
	if err := cmd.Run(); err != nil {
		return &cli.Error{
			Code: cli.ExitError, Err: fmt.Errorf("systemd-creds encrypt: %w\n%s", err, strings.TrimSpace(said.String())),
			Hint: "run it as root, with systemd 250 or later; without --systemd the key is written as a file",
		}
	}
	made, err := askClient(s, request, user, o.life)
	if err != nil {
		return err
	}
	for file, text := range map[string][]byte{user + ".crt": made.Certificate, "ca.crt": made.Authorities, name + ".cred": sealed.Bytes()} {
		if err := out.write(file, text); err != nil {
			return cli.Fail(cli.ExitIO, err)
		}
	}
	return s.say("%s, until %s. Lines for the program's unit; it finds the files in $CREDENTIALS_DIRECTORY:\n\n"+
		"  LoadCredential=%[1]s.crt:%[3]s\n  LoadCredential=ca.crt:%[4]s\n  LoadCredentialEncrypted=%[1]s.key:%[5]s\n",
		user, made.Ends.Local().Format(time.DateTime), out.path(user+".crt"), out.path("ca.crt"), out.path(name+".cred"))
}

// clientFiles are where a program's certificate is, its key, and whom it trusts.
type clientFiles struct {
	cert, key, authorities string
	ends                   time.Time
}

func (f *clientFiles) etcdctlFlags(endpoints []string) string {
	return flagLines("--endpoints="+strings.Join(endpoints, ","), "--cacert="+f.authorities, "--cert="+f.cert, "--key="+f.key)
}

// kubernetesFlags returns kube-apiserver's flags, and what the members need beside them: compaction
// takes the role root, so it is theirs, and they do none unless they are told to.
func (f *clientFiles) kubernetesFlags(endpoints []string) string {
	return flagLines("--etcd-servers="+strings.Join(endpoints, ","), "--etcd-cafile="+f.authorities, "--etcd-certfile="+f.cert,
		"--etcd-keyfile="+f.key, "--etcd-compaction-interval=0") +
		"\nWith these flags the members remove old revisions, not kube-apiserver. Without this line in the\n" +
		"kvd.toml of each member nobody does, and the database grows until it is full:\n\n  auto-compaction-retention = \"5m\"\n"
}

// clientAnswer is what the authority has signed for a program.
type clientAnswer struct {
	Certificate []byte
	Authorities []byte
	Ends        time.Time
}

func askClient(s *session, request []byte, user string, life time.Duration) (made clientAnswer, err error) {
	return made, s.administer(http.MethodPost, "/certificates/client", map[string]any{"request": request, "user": user, "life": life.String()}, &made)
}

// issueClient writes the certificate of a user. A key that is there stays.
func issueClient(s *session, out outputDirectory, user string, life time.Duration) (*clientFiles, error) {
	key, request, err := out.key(user+".key", user)
	if err != nil {
		return nil, cli.Fail(cli.ExitIO, err)
	}
	made, err := askClient(s, request, user, life)
	if err != nil {
		return nil, err
	}
	if err := errors.Join(key.save(), out.write("ca.crt", made.Authorities), out.write(user+".crt", made.Certificate)); err != nil {
		return nil, cli.Fail(cli.ExitIO, err)
	}
	return &clientFiles{cert: out.path(user + ".crt"), key: out.path(user + ".key"), authorities: out.path("ca.crt"), ends: made.Ends}, nil
}

// newClientKey makes a key in PEM, and a request for its certificate.
func newClientKey(name string) (key, request []byte, err error) {
	made, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(made)
	if err != nil {
		return nil, nil, err
	}
	request, err = requestFor(made, name)
	return pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), request, err
}

func requestFor(key crypto.Signer, name string) ([]byte, error) {
	return x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{Subject: pkix.Name{CommonName: name}}, key)
}

// outputDirectory is where files with secrets are written.
type outputDirectory string

func (d outputDirectory) path(name string) string { return filepath.Join(string(d), name) }

func (d outputDirectory) make() error { return os.MkdirAll(string(d), 0o700) }

// write replaces a file at one moment. Only its owner may read it.
func (d outputDirectory) write(name string, text []byte) error {
	return atomicfile.Write(d.path(name), text, atomicfile.Options{})
}

// unsavedKey is a key whose file is written once there is a certificate for it.
type unsavedKey struct {
	dir  outputDirectory
	name string
	text []byte // nil: it is there
}

func (k *unsavedKey) save() error {
	if k.text == nil {
		return nil
	}
	return k.dir.write(k.name, k.text)
}

// key returns the key in a file, or a new one, and a request for its certificate.
func (d outputDirectory) key(name, of string) (*unsavedKey, []byte, error) {
	text, err := os.ReadFile(d.path(name))
	if errors.Is(err, fs.ErrNotExist) {
		fresh, request, err := newClientKey(of)
		return &unsavedKey{d, name, fresh}, request, err
	}
	if err != nil {
		return nil, nil, err
	}
	block, _ := pem.Decode(text)
	if block == nil {
		return nil, nil, fmt.Errorf("%s is no key in PEM: move it away, or choose another directory", d.path(name))
	}
	parsed, err := x509.ParsePKCS8PrivateKey(block.Bytes)
	signer, ok := parsed.(crypto.Signer)
	if err != nil || !ok {
		return nil, nil, fmt.Errorf("%s is no key that can be used (%w): move it away, or choose another directory", d.path(name), err)
	}
	request, err := requestFor(signer, of)
	return &unsavedKey{dir: d, name: name}, request, err
}
