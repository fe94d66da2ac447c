package main

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/doctor"
)

// certificateEntry is a certificate as the member on this host lists it.
type certificateEntry struct {
	Of   string    `json:"of"`
	For  string    `json:"for"`
	Ends time.Time `json:"ends"`
	Note string    `json:"note"`
	// Serial is the serial number of a program's certificate.
	Serial string `json:"serial"`
}

// remark returns the last column of a list.
func (e *certificateEntry) remark() string {
	var words []string
	if e.Note != "" {
		words = append(words, e.Note)
	}
	if e.Serial != "" {
		words = append(words, "serial "+e.Serial)
	}
	return strings.Join(words, "; ")
}

func newCertificatesCommand(p *program) *cobra.Command {
	var export exportOptions
	cmd := &cobra.Command{
		Use:   "certificates",
		Short: "Shows all certificates of the cluster and when they end",
		Long: `Shows all certificates of the cluster and when they end. Members' certificates are
renewed by themselves when two thirds of their life are over.

With --export it writes into a directory what etcdctl, a member of etcd and
Kubernetes need to take part in the cluster, and prints their flags. A member of etcd
has to be added first, and gets new files this way before the old ones end.`,
		Example: `  kvctl cluster certificates
  kvctl member add four --peer-urls=https://10.0.0.4:2380
  kvctl cluster certificates --export=/root/four --name=four --host=10.0.0.4`,
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			if err := noArguments("certificates", args); err != nil {
				return err
			}
			s, err := p.prepare(cmd)
			if err != nil {
				return err
			}
			if export.dir != "" {
				return export.run(s)
			}
			if export.name != "" || export.host != "" {
				return cli.Failf(cli.ExitBadArgs, "--name and --host are for --export")
			}
			return listCertificates(s)
		}),
	}
	cmd.Flags().StringVar(&export.dir, "export", "", "directory to write files into for etcdctl, a member of etcd, and Kubernetes")
	cmd.Flags().StringVar(&export.name, "name", "", "with --export: name of the member of etcd (none: files for clients alone)")
	cmd.Flags().StringVar(&export.host, "host", "", "with --export: address at which that member is reached")
	cmd.Flags().StringVar(&export.user, "user-name", "root", "with --export: user as whom clients call")
	return cmd
}

func listCertificates(s *session) error {
	var all []certificateEntry
	if err := s.administer(http.MethodGet, "/certificates", nil, &all); err != nil {
		return err
	}
	var b bytes.Buffer
	t := tabwriter.NewWriter(&b, 0, 0, 2, ' ', 0)
	fmt.Fprintln(t, "OF\tFOR\tENDS\tLEFT\t")
	now := time.Now()
	for _, e := range all {
		ends := "-"
		if !e.Ends.IsZero() {
			ends = e.Ends.Local().Format(time.DateTime)
		}
		fmt.Fprintf(t, "%s\t%s\t%s\t%s\t%s\n", e.Of, e.For, ends, doctor.Remaining(e.Ends, now), e.remark())
	}
	t.Flush() //nolint:errcheck // a buffer takes everything
	return s.say("%s", strings.TrimRight(b.String(), "\n"))
}

// givenSocket returns the local socket that is given as the endpoint, as where several members
// run on a host.
func (s *session) givenSocket() (path string, given bool) {
	if len(s.spec.Endpoints) != 1 {
		return "", false
	}
	return socketPath(s.spec.Endpoints[0])
}

// socket returns the local socket of the member that is meant.
func (s *session) socket() string {
	if path, given := s.givenSocket(); given {
		return path
	}
	return filepath.Join(s.member.dir, localSocket)
}

// notHeld begins the answer of a member that cannot sign.
const notHeld = "this host does not hold the cluster's authority"

// administer asks the member on this host for a page that it has on its local socket alone.
func (s *session) administer(method, path string, question, answer any) error {
	ctx, cancel := s.context()
	defer cancel()
	status, body, err := cli.AskLocal(ctx, s.socket(), method, path, question)
	switch {
	case err != nil:
		return &cli.Error{
			Code: cli.ExitBadConnection, Err: fmt.Errorf("ask the member on this host: %w", err),
			Hint: "run it as root on the host of a member that runs",
		}
	case status == http.StatusNotFound && bytes.HasPrefix(body, []byte(notHeld)): // it says who does
		return cli.Fail(cli.ExitError, errors.New(strings.TrimSpace(string(body))))
	case status == http.StatusNotFound && path == "/certificates":
		return cli.Fail(cli.ExitError, errors.New("this cluster does not make its certificates itself: \"kvd cluster create\" has not founded it"))
	case status == http.StatusNotFound || status == http.StatusMethodNotAllowed:
		return cli.Fail(cli.ExitError, errors.New(notHeld+": ask on the one where \"kvd cluster create\" ran (a cluster that was set up by hand has none)"))
	case status != http.StatusOK:
		return cli.Fail(cli.ExitError, errors.New(strings.TrimSpace(string(body))))
	}
	return json.Unmarshal(body, answer)
}

// exportOptions say for whom files are written.
type exportOptions struct {
	dir        string
	name, host string // of a member of etcd; "": there is none
	user       string
}

// memberCertificates are what a member needs beside its key, in PEM.
type memberCertificates struct{ Peer, Client, Members, Clients []byte }

func (o *exportOptions) run(s *session) error {
	if (o.name == "") != (o.host == "") {
		return cli.Failf(cli.ExitBadArgs, "a member of etcd needs both --name and --host")
	}
	var taken []string
	if o.name != "" {
		taken = []string{"peer", "client", "member", "members", "clients"}
	}
	if err := checkFilesOf(o.user, taken...); err != nil {
		return cli.Failf(cli.ExitBadArgs, "--user-name: %w", err)
	}
	at, err := filepath.Abs(o.dir)
	if err != nil {
		return err
	}
	out := outputDirectory(at)
	if err := out.make(); err != nil {
		return cli.Fail(cli.ExitIO, err)
	}
	if o.name != "" {
		if err := o.exportMember(s, out); err != nil {
			return err
		}
	}
	files, err := issueClient(s, out, o.user, defaultClientLife)
	if err != nil {
		return err
	}
	endpoints, err := clientURLs(s)
	if err != nil {
		return err
	}
	return s.say("etcdctl, as %s:\n\n%s\nkube-apiserver, as %[1]s:\n\n%[3]s", o.user, files.etcdctlFlags(endpoints), files.kubernetesFlags(endpoints))
}

// exportMember writes the files of a member of etcd, and prints their flags.
func (o *exportOptions) exportMember(s *session, out outputDirectory) error {
	key, request, err := out.key("member.key", o.name)
	if err != nil {
		return cli.Fail(cli.ExitIO, err)
	}
	var made memberCertificates
	if err := s.administer(http.MethodPost, "/certificates/member", map[string]any{"request": request, "name": o.name, "host": o.host}, &made); err != nil {
		return err
	}
	for name, text := range map[string][]byte{"members.crt": made.Members, "clients.crt": made.Clients, "peer.crt": made.Peer, "client.crt": made.Client} {
		if err := out.write(name, text); err != nil {
			return cli.Fail(cli.ExitIO, err)
		}
	}
	if err := key.save(); err != nil {
		return cli.Fail(cli.ExitIO, err)
	}
	return s.say("etcd, as member %s:\n\n%s", o.name, flagLines(
		"--peer-cert-file="+out.path("peer.crt"), "--peer-key-file="+out.path("member.key"),
		"--peer-trusted-ca-file="+out.path("members.crt"), "--peer-client-cert-auth",
		"--cert-file="+out.path("client.crt"), "--key-file="+out.path("member.key"),
		"--trusted-ca-file="+out.path("clients.crt"), "--client-cert-auth"))
}

func flagLines(flags ...string) string { return "  " + strings.Join(flags, " \\\n  ") + "\n" }

// clientURLs returns where clients reach the members.
func clientURLs(s *session) ([]string, error) {
	c, err := s.dial(s.log.Named("etcd-client"), s.spec.Endpoints...)
	if err != nil {
		return nil, err
	}
	defer closeClient(c)
	ctx, cancel := s.context()
	defer cancel()
	list, err := c.MemberList(ctx, clientv3.WithSerializable()) // before there is a majority, too
	if err != nil {
		return nil, s.refused(cli.ExitError, err)
	}
	var all []string
	for _, m := range list.Members {
		all = append(all, m.GetClientURLs()...)
	}
	return all, nil
}

// hostFiles are the certificates by which this host calls other members, and their key.
type hostFiles struct {
	Key                              string
	Certificate, Authorities         string // for the ports of clients
	PeerCertificate, PeerAuthorities string // for the ports of members
}

// hostFiles asks the member on this host for its files; the socket leads to it alone.
func (s *session) hostFiles() (files hostFiles) {
	if _, given := s.givenSocket(); !given && !s.local || s.administer(http.MethodGet, "/files", nil, &files) != nil {
		return hostFiles{}
	}
	return files
}

// showing returns a session that shows a certificate; s itself if the caller may not read it.
func (s *session) showing(certificate, key, authorities string) *session {
	if _, err := doctor.ReadValidity(certificate); err != nil {
		return s
	}
	other := *s
	other.spec = s.spec.Clone()
	other.spec.Secure.Cert, other.spec.Secure.Key, other.spec.Secure.Cacert = certificate, key, authorities
	return &other
}

// towards returns the session by which each member is called. Who came by this host's socket and
// has no certificate of their own calls the members' TLS ports as this host does.
func (s *session) towards() func(endpoint string) *session {
	asHost := sync.OnceValue(func() *session {
		files := s.hostFiles()
		return s.showing(files.Certificate, files.Key, cmp.Or(s.spec.Secure.Cacert, files.Authorities))
	})
	return func(endpoint string) *session {
		if s.globals.cert != "" || !strings.HasPrefix(endpoint, "https://") {
			return s
		}
		return asHost()
	}
}

// asPeer returns the session by which the members' own ports are called as this host does; s itself
// if the caller may not.
func (s *session) asPeer() *session {
	files := s.hostFiles()
	return s.showing(files.PeerCertificate, files.Key, files.PeerAuthorities)
}
