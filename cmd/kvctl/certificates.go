package main

import (
	"net/http"
	"strings"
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
		Run: p.runInSession(func(s *session, _ *cobra.Command) error {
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
	if err := s.callLocalAPI(http.MethodGet, "/certificates", nil, &all); err != nil {
		return err
	}
	rows := [][]string{{"OF", "FOR", "ENDS", "LEFT", ""}}
	now := time.Now()
	for _, e := range all {
		ends := "-"
		if !e.Ends.IsZero() {
			ends = e.Ends.Local().Format(time.DateTime)
		}
		rows = append(rows, []string{e.Of, e.For, ends, doctor.Remaining(e.Ends, now), e.remark()})
	}
	return s.write([]byte(alignColumns(rows)))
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
	out, err := makeOutputDirectory(o.dir)
	if err != nil {
		return err
	}
	if o.name != "" {
		if err := o.exportMember(s, out); err != nil {
			return err
		}
	}
	files, err := issueClient(s, out, o.user, defaultClientValidity)
	if err != nil {
		return err
	}
	endpoints, err := clientURLs(s, "", clientv3.WithSerializable()) // before there is a majority, too
	if err != nil {
		return err
	}
	return s.printLine("etcdctl, as %s:\n\n%s\nkube-apiserver, as %[1]s:\n\n%[3]s", o.user, files.etcdctlFlags(endpoints), files.kubernetesFlags(endpoints))
}

// exportMember writes the files of a member of etcd, and prints their flags.
func (o *exportOptions) exportMember(s *session, out outputDirectory) error {
	key, request, err := out.key("member.key", o.name)
	if err != nil {
		return cli.Fail(cli.ExitIO, err)
	}
	var made memberCertificates
	if err := s.callLocalAPI(http.MethodPost, "/certificates/member", map[string]any{"request": request, "name": o.name, "host": o.host}, &made); err != nil {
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
	return s.printLine("etcd, as member %s:\n\n%s", o.name, flagLines(
		"--peer-cert-file="+out.path("peer.crt"), "--peer-key-file="+out.path("member.key"),
		"--peer-trusted-ca-file="+out.path("members.crt"), "--peer-client-cert-auth",
		"--cert-file="+out.path("client.crt"), "--key-file="+out.path("member.key"),
		"--trusted-ca-file="+out.path("clients.crt"), "--client-cert-auth"))
}

func flagLines(flags ...string) string { return "  " + strings.Join(flags, " \\\n  ") + "\n" }
