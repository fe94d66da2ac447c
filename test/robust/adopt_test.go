package robust

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// newManualCluster returns three hosts whose members are configured manually, with extra lines in each
// configuration.
func newManualCluster(t *testing.T, scheme string, lines ...string) []*managed {
	t.Helper()
	return newManualHosts(t, []string{"one", "two", "three"}, scheme, lines...)
}

func newManualHosts(t *testing.T, names []string, scheme string, lines ...string) (hosts []*managed) {
	t.Helper()
	var all []string
	for _, name := range names {
		h := newManaged(t, name)
		hosts, all = append(hosts, h), append(all, name+"="+scheme+"://127.0.0.1:"+h.PeerPort)
	}
	for _, h := range hosts {
		before := testkit.Value(os.ReadFile(h.ConfigFile))(t)
		config := append([]string{
			string(before), fmt.Sprintf("name = %q", h.Name), fmt.Sprintf("initial-cluster = %q", strings.Join(all, ",")),
			fmt.Sprintf("listen-peer-urls = %q", scheme+"://127.0.0.1:"+h.PeerPort), fmt.Sprintf("initial-advertise-peer-urls = %q", scheme+"://127.0.0.1:"+h.PeerPort),
			fmt.Sprintf("listen-client-urls = %q", scheme+"://127.0.0.1:"+h.ClientPort), fmt.Sprintf("advertise-client-urls = %q", scheme+"://127.0.0.1:"+h.ClientPort),
		}, lines...)
		testkit.Must(t, os.WriteFile(h.ConfigFile, []byte(strings.Join(config, "\n")+"\n"), 0o600))
		h.Launch()
	}
	for _, h := range hosts {
		h.WaitReady()
	}
	return hosts
}

// killCommandAt kills a command of "kvd cluster" as soon as a file is in the data directory, unless it has
// ended before.
func (h *managed) killCommandAt(file string, args ...string) {
	h.t.Helper()
	cmd := exec.Command(oracle.Kvd(h.t).Path, append(append([]string{"cluster"}, args...), "--config-file="+h.ConfigFile, "--address=127.0.0.1", "--no-start", "--yes")...)
	var said bytes.Buffer
	cmd.Env, cmd.Stdout, cmd.Stderr = oracle.Environment(), &said, &said
	testkit.Must(h.t, cmd.Start())
	ended := make(chan struct{})
	go func() { defer close(ended); cmd.Wait() }() // the file counts
	there := func() bool { _, err := os.Stat(h.DataFile(file)); return err == nil }
	for !there() {
		select {
		case <-ended:
			if !there() {
				h.t.Fatalf("%q ends without %s:\n%s", args, file, said.String())
			}
		case <-time.After(100 * time.Microsecond):
		}
	}
	cmd.Process.Kill()
	<-ended
	h.removeRepeatedSettings()
}

// removeRepeatedSettings follows the advice of the error for an option with two values. A command leaves
// such options if it is killed after it has written the drop-in file, and before it has edited the main file.
func (h *managed) removeRepeatedSettings() {
	h.t.Helper()
	dropIn, err := os.ReadFile(h.ConfigFile + ".d/cluster.toml")
	if errors.Is(err, fs.ErrNotExist) {
		return
	}
	testkit.Must(h.t, err)
	var kept []byte
	for line := range strings.Lines(testkit.Read(h.t, h.ConfigFile)) {
		name, _, isSetting := strings.Cut(line, " = ")
		if !isSetting || !strings.Contains(string(dropIn), "\n"+name+" = ") {
			kept = append(kept, line...)
		}
	}
	testkit.Must(h.t, os.WriteFile(h.ConfigFile, kept, 0o600))
}

// adoptCertificates has a host's member take certificates by a command that is cut off at each step, and restarts
// the member.
func (h *managed) adoptCertificates(want string, args ...string) string {
	h.t.Helper()
	for _, step := range []string{"tls/member.key", "tls/members.crt", "tls/peer.crt"} {
		h.killCommandAt(step, args...)
	}
	if said := h.KvdCluster(args...); !strings.Contains(said, "Restart the member now") {
		h.t.Fatalf("%s: %q says\n%s", h.Name, args, said)
	}
	h.disturb(h.Stop)
	said := h.KvdCluster(args...)
	if !strings.Contains(said, want) {
		h.t.Errorf("%s: %q says\n%s", h.Name, args, said)
	}
	return said
}

// moveLeaderUnderLoad makes a host's member the leader while clients write. Requests on their way to the
// previous leader may be lost, which etcd reports as an error.
func moveLeaderUnderLoad(hosts []*managed, next *managed) {
	for _, h := range hosts {
		h.disturbances.Add(1)
	}
	moveLeader(hosts, next)
	for _, h := range hosts {
		h.disturbances.Add(1)
	}
}

// adopt moves a manually configured cluster to the built-in CA, and returns when no other CA is trusted.
func adopt(t *testing.T, hosts []*managed) {
	t.Helper()
	word := token.FindString(hosts[0].adoptCertificates("echo kvd1-", "create"))
	for i, h := range hosts[1:] {
		if i == len(hosts)-2 { // it leads
			moveLeaderUnderLoad(hosts, hosts[0])
		}
		h.adoptCertificates("has taken the cluster's certificates", "join", word)
	}
	for _, h := range hosts[1:] { // running it again while the members change their trusted CAs is harmless
		for range 5 {
			h.KvdCluster("join", word)
		}
	}
	waitOneCA(t, hosts[0])
	for _, h := range hosts {
		if _, err := os.Stat(h.DataFile("tls/before.pem")); err == nil {
			t.Errorf("%s shows what it has shown before", h.Name)
		}
	}
}

// waitOneCA waits until the members trust only one CA.
func waitOneCA(t *testing.T, holder *managed) {
	t.Helper()
	testkit.Retry(t, "members trust one CA", func(context.Context) error {
		if at := holder.rotationState(); !strings.HasSuffix(at, " 1 1") && !strings.HasSuffix(at, " 1 2") {
			said, _ := holder.Kvctl("cluster", "certificates")
			return fmt.Errorf("it is at %q: %s", at, said)
		}
		return nil
	})
}

// TestPlaintextClusterAdoptsTheCAWhileServing turns members that speak plain text into such with
// certificates, one after the other. Then the keys are kept on one host, which is lost.
func TestPlaintextClusterAdoptsTheCAWhileServing(t *testing.T) {
	t.Parallel() // it waits most of the time
	hosts := newManualCluster(t, "http")
	moveLeader(hosts, hosts[2])
	p := startApplications(t, hosts, nil)
	adopt(t, hosts)
	awaitSigners(t, hosts, 3)
	testkit.Retry(t, "members refuse plain text", func(context.Context) error {
		for _, h := range hosts {
			if answer, err := http.Get("http://127.0.0.1:" + h.PeerPort + "/version"); err == nil {
				answer.Body.Close()
				if answer.StatusCode == http.StatusOK {
					return fmt.Errorf("%s speaks plain text with members", h.Name)
				}
			}
		}
		return nil
	})
	if said := hosts[1].MustKvctl("member", "list"); strings.Count(said, "https://") != len(hosts) {
		t.Errorf("the members are\n%s", said)
	}
	p.waitWrites()
	p.finish()

	files := filepath.Join(t.TempDir(), "root")
	hosts[0].MustKvctl("cluster", "certificates", "--export="+files)
	hosts[0].MustKvctl("cluster", "authority", "--signers=one")
	awaitSigners(t, hosts, 1)
	hosts[0].Kill()
	hosts = hosts[1:]
	id, _, _ := strings.Cut(lineWith(hosts[0].MustKvctl("member", "list"), ", one, "), ",")
	hosts[0].removeMember(id)
	p = startApplications(t, hosts, exportedTLSConfig(t, files))
	p.waitWrites()
	if said := hosts[0].KvdCluster("create", "--new-authority"); !strings.Contains(said, "Restart the member now") {
		t.Errorf("it says\n%s", said)
	}
	hosts[1].disturbances.Add(1) // two members do nothing while one is restarted
	hosts[0].disturb(hosts[0].Stop)
	hosts[1].disturbances.Add(1)
	word := token.FindString(hosts[0].KvdCluster("create"))
	hosts[1].KvdCluster("join", word)
	waitOneCA(t, hosts[0])
	p.waitWrites() // with certificates from the lost CA
	p.files.Store(func() *tls.Config {
		hosts[0].MustKvctl("cluster", "certificates", "--export="+files)
		return exportedTLSConfig(t, files)
	}())
	p.waitWrites()
	if said := hosts[0].MustKvctl("cluster", "rotate", "--finish", "--yes"); !strings.Contains(said, "The old CA is no longer trusted") {
		t.Errorf("it says\n%s", said)
	}
	p.waitWrites()
	p.finish()
}

func lineWith(text, part string) string {
	for line := range strings.Lines(text) {
		if strings.Contains(line, part) {
			return line
		}
	}
	return ""
}

// sharedCertificate creates a CA and one certificate for all hosts, as some manual setups do. It returns the
// configuration lines and the clients' TLS configuration.
func sharedCertificate(t *testing.T) (lines []string, files *tls.Config) {
	t.Helper()
	ca := testkit.NewCA(t)
	cert := ca.Issue("all")
	for _, side := range []string{"", "peer-"} {
		lines = append(lines, fmt.Sprintf("%scert-file = %q", side, cert.CertFile), fmt.Sprintf("%skey-file = %q", side, cert.KeyFile),
			fmt.Sprintf("%strusted-ca-file = %q", side, ca.CertFile), side+"client-cert-auth = true")
	}
	return lines, ca.ClientConfig(cert)
}

// The members start with one shared certificate. Afterward, that certificate no longer grants peer access,
// and clients are accepted as before until the rotation ends.
func TestClusterWithManualCertificatesAdoptsTheCAWhileServing(t *testing.T) {
	t.Parallel() // it waits most of the time
	lines, files := sharedCertificate(t)
	hosts := newManualCluster(t, "https", lines...)
	moveLeader(hosts, hosts[2])
	p := startApplications(t, hosts, files)
	adopt(t, hosts)
	p.waitWrites()
	p.finish()
	outsider := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true, Certificates: files.Certificates}, DisableKeepAlives: true}}
	if err := testkit.RetryFor(recoveryTimeout, func(context.Context) error { // each member forgets it when it has heard of the last step
		for _, h := range hosts {
			if answer, err := outsider.Get("https://127.0.0.1:" + h.PeerPort + "/members"); err == nil {
				answer.Body.Close()
				return fmt.Errorf("%s takes the certificate from before for a member's: %s", h.Name, answer.Status)
			}
		}
		return nil
	}); err != nil {
		t.Error(err)
	}
	checkClientsMigrate(t, hosts, files)
}

func TestSingleMemberWithManualCertificatesAdoptsTheCA(t *testing.T) {
	t.Parallel()
	lines, files := sharedCertificate(t)
	h := newManualHosts(t, []string{"one"}, "https", lines...)[0]
	h.Stop()
	testkit.Must(t, os.RemoveAll(h.DataFile("member")))
	// The peer port is in plaintext, so the migration has no old CA to drop there.
	config := regexp.MustCompile(`(?m)^peer-.*\n`).ReplaceAllString(testkit.Read(t, h.ConfigFile), "")
	config = strings.ReplaceAll(config, "https://127.0.0.1:"+h.PeerPort, "http://127.0.0.1:"+h.PeerPort)
	testkit.Must(t, os.WriteFile(h.ConfigFile, []byte(config), 0o600))
	startHosts(h)
	adopt(t, []*managed{h})
	checkClientsMigrate(t, []*managed{h}, files)
}

func TestSingleMemberOnLocalhostIsToldHowToAdoptTheCA(t *testing.T) {
	t.Parallel()
	lines, _ := sharedCertificate(t)
	h := newManualHosts(t, []string{"one"}, "https", lines...)[0]
	manual := testkit.Read(t, h.ConfigFile)
	onLocalhost := strings.Replace(manual, `advertise-peer-urls = "https://127.0.0.1`, `advertise-peer-urls = "https://localhost`, 1)
	testkit.Must(t, os.WriteFile(h.ConfigFile, []byte(onLocalhost), 0o600))
	said, _ := h.TryKvdCluster("create")
	testkit.Contains(t, said, "its peer URL is on localhost", "kvctl member update")
}

// The guide tells the operator to append that CA.
func TestRepeatedClientCertificateKeepsTheCAOfTheMembersCertificates(t *testing.T) {
	t.Parallel()
	serverCA := testkit.NewCA(t)
	server := serverCA.Issue("server")
	lines, _ := sharedCertificate(t)
	lines[0], lines[1] = fmt.Sprintf("cert-file = %q", server.CertFile), fmt.Sprintf("key-file = %q", server.KeyFile)
	hosts := newManualHosts(t, []string{"one"}, "https", lines...)
	adopt(t, hosts)
	dir := t.TempDir()
	bundle := filepath.Join(dir, "ca.crt")
	hosts[0].MustKvctl("client-certificate", "app", "--dir="+dir)
	appended := testkit.Read(t, serverCA.CertFile)
	testkit.Must(t, os.WriteFile(bundle, []byte(testkit.Read(t, bundle)+appended), 0o600))
	testkit.Contains(t, hosts[0].MustKvctl("client-certificate", "app", "--dir="+dir), "up to date")

	other := newManaged(t, "other")
	other.KvdCluster("create")
	retired := testkit.Read(t, other.DataFile("tls/clients.crt"))
	testkit.Must(t, os.WriteFile(bundle, []byte(testkit.Read(t, bundle)+retired), 0o600))
	hosts[0].MustKvctl("client-certificate", "app", "--dir="+dir)
	if got := testkit.Read(t, bundle); !strings.Contains(got, appended) || strings.Contains(got, retired) {
		t.Errorf("ca.crt must keep the appended CA, and no other built-in one:\n%s", got)
	}
}

// checkClientsMigrate ends the rotation of a migrated cluster whose clients have the files in old.
func checkClientsMigrate(t *testing.T, hosts []*managed, old *tls.Config) {
	t.Helper()
	dir := t.TempDir()
	issue := func() *tls.Config {
		if said := hosts[0].MustKvctl("client-certificate", "root", "--dir="+dir); strings.Contains(said, "Warning") {
			t.Errorf("client-certificate says\n%s", said)
		}
		return exportedTLSConfig(t, dir)
	}
	expect := func(what string, at []*managed, files *tls.Config, want bool) {
		t.Helper()
		client := &http.Client{Transport: &http.Transport{TLSClientConfig: files, DisableKeepAlives: true}}
		for _, h := range at {
			response, err := client.Get("https://127.0.0.1:" + h.ClientPort + "/version")
			if err == nil {
				response.Body.Close()
			}
			if (err == nil) != want {
				t.Errorf("%s at %s: %v", what, h.Name, err)
			}
		}
	}
	during := issue()
	oldCertificate := during.Clone()
	oldCertificate.Certificates = old.Certificates
	oldCertificate.GetClientCertificate = old.GetClientCertificate
	joined := newManaged(t, "four")
	joined.JoinCluster(token.FindString(hosts[0].MustKvctl("cluster", "invite")))
	all := append(slices.Clone(hosts), joined)
	expect("the old files", hosts, old, true)
	expect("the old certificate with the new ca.crt", all, oldCertificate, true)
	expect("the new files", all, during, true)

	testkit.Contains(t, hosts[0].MustKvctl("cluster", "rotate", "--finish", "--yes"), "The old CA is no longer trusted.")
	expect("the old certificate after the end", all, oldCertificate, false)
	expect("the new files after the end", all, during, true)
	expect("files without the old CA", all, issue(), true)
}

func TestClientPortsThatKeepTheirOwnCAAreReported(t *testing.T) {
	t.Parallel()
	lines, _ := sharedCertificate(t)
	hosts := newManualCluster(t, "https", append(lines, `client-cert-allowed-hostname = "127.0.0.1"`)...)
	adopt(t, hosts)
	said, err := hosts[0].Kvctl("cluster", "rotate", "--finish", "--yes")
	if err == nil || strings.Contains(said, "no longer trusted") || !strings.Contains(said, "member three accepts certificates from") {
		t.Errorf("%v: %s", err, said)
	}
	said, err = hosts[0].Kvctl("client-certificate", "app", "--dir="+t.TempDir())
	if err == nil || !strings.Contains(said, "no member would accept the certificate") {
		t.Errorf("%v: %s", err, said)
	}
}
