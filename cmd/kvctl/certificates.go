package main

import (
	"errors"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/shell"
	"kvd/internal/base/table"
	"kvd/internal/doctor"
	"kvd/internal/pki/adminclient"
)

// caClient returns a client for the CA's admin API on the local member.
func (s *session) caClient() adminclient.Client { return adminclient.Client{Call: s.callLocalAPI} }

// withFileExitCode gives an adminclient.FileError the exit code for I/O errors. It returns other errors unchanged.
func withFileExitCode(err error) error {
	if file, ok := errors.AsType[*adminclient.FileError](err); ok {
		return cli.Fail(cli.ExitIO, file.Err)
	}
	return err
}

// certificateRemark returns the last column of the certificate list.
func certificateRemark(e adminclient.Entry) string {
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
		Short: "Lists the cluster's certificates and their expiry times",
		Long: `Lists the cluster's certificates and their expiry times. Member certificates are renewed
automatically after two thirds of their lifetime. On a signer, the list also shows the
client certificates and when and from where each was used.

With --export, the command writes certificates and keys for etcdctl and kube-apiserver to
a directory, and prints the flags that use them. With --name, it also writes files for an
etcd member, which you must first add to the cluster. Exported certificates are not
renewed automatically, so export them again before they expire.`,
		Example: `  kvctl cluster certificates
  kvctl member add four --peer-urls=https://10.0.0.4:2380
  kvctl cluster certificates --export=/root/four --name=four --host=10.0.0.4`,
		Run: p.runInSession(func(s *session, _ *cobra.Command) error {
			if export.dir != "" {
				return export.run(s)
			}
			if export.name != "" || export.host != "" {
				return cli.Failf(cli.ExitBadArgs, "--name and --host require --export")
			}
			return listCertificates(s)
		}),
	}
	cmd.Flags().StringVar(&export.dir, "export", "", "directory in which to write files for etcdctl, kube-apiserver and an etcd member")
	cmd.Flags().StringVar(&export.name, "name", "", "with --export: name of the etcd member (if omitted, only client files are written)")
	cmd.Flags().StringVar(&export.host, "host", "", "with --export: address of the etcd member")
	cmd.Flags().StringVar(&export.user, "user-name", "root", "with --export: user that the client certificate authenticates as")
	return cmd
}

type listedCertificate struct {
	Of       string    `json:"subject"`
	For      string    `json:"purpose"`
	NotAfter time.Time `json:"expires,omitzero"`
	Note     string    `json:"note,omitempty"`
	Serial   string    `json:"serial,omitempty"`
}

func listCertificates(s *session) error {
	all, err := s.caClient().List()
	if err != nil {
		return err
	}
	list := []listedCertificate{}
	rows := [][]string{{"SUBJECT", "PURPOSE", "EXPIRES", "REMAINING", ""}}
	now := time.Now()
	for _, e := range all {
		ends := "-"
		if !e.NotAfter.IsZero() {
			ends = e.NotAfter.Local().Format(time.DateTime)
		}
		list = append(list, listedCertificate(e))
		rows = append(rows, []string{escaped(e.Of), e.For, ends, doctor.Remaining(e.NotAfter, now), certificateRemark(e)})
	}
	if s.globals.format == "json" { // also under the name etcdctl
		return s.writeJSON(list)
	}
	return s.write(s.out, []byte(table.AlignColumns(rows)))
}

// exportOptions holds the flags of "cluster certificates --export".
type exportOptions struct {
	dir        string
	name, host string // the etcd member; empty if only client files are exported
	user       string
}

func (o *exportOptions) run(s *session) error {
	if (o.name == "") != (o.host == "") {
		return cli.Failf(cli.ExitBadArgs, "exporting files for an etcd member requires both --name and --host")
	}
	var taken []string
	if o.name != "" {
		taken = []string{"peer", "client", "member", "members", "clients"}
	}
	if err := adminclient.CheckUserName(o.user, taken...); err != nil {
		return cli.Failf(cli.ExitBadArgs, "--user-name: %w", err)
	}
	out, err := adminclient.MakeOutputDir(o.dir)
	if err != nil {
		return withFileExitCode(err)
	}
	if o.name != "" {
		if err := o.exportMember(s, out); err != nil {
			return err
		}
	}
	files, err := s.caClient().IssueClient(out, o.user, defaultClientValidity, out.HasRenewable(o.user))
	if err != nil {
		return withFileExitCode(err)
	}
	defer s.adviseDeployment(files)
	endpoints, err := s.clientURLs()
	if err != nil {
		return err
	}
	return s.printResult(newIssuedOutput(o.user, files, endpoints), "etcdctl, as %s:\n\n%s\nkube-apiserver, as %[1]s:\n\n%[3]s",
		o.user, etcdctlFlags(files, endpoints), kubernetesFlags(files, endpoints))
}

// exportMember writes the files for an etcd member and prints the flags that use them.
func (o *exportOptions) exportMember(s *session, out adminclient.OutputDir) error {
	if err := s.caClient().IssueMember(out, o.name, o.host); err != nil {
		return withFileExitCode(err)
	}
	return s.printLine("etcd, as member %s:\n\n%s", o.name, flagLines(
		"--peer-cert-file="+out.Path("peer.crt"), "--peer-key-file="+out.Path("member.key"),
		"--peer-trusted-ca-file="+out.Path("members.crt"), "--peer-client-cert-auth",
		"--cert-file="+out.Path("client.crt"), "--key-file="+out.Path("member.key"),
		"--trusted-ca-file="+out.Path("clients.crt"), "--client-cert-auth"))
}

// flagLines formats flags for a shell. It quotes their paths, which contain a user's name and directory.
func flagLines(flags ...string) string {
	lines := slices.Clone(flags)
	for i, flag := range flags {
		if name, value, _ := strings.Cut(flag, "="); filepath.IsAbs(value) {
			lines[i] = name + "=" + shell.Quote(value)
		}
	}
	return "  " + strings.Join(lines, " \\\n  ") + "\n"
}
