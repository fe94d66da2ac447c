package robust

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"math/big"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/test/oracle"
)

// setByHand returns three hosts whose members are set up by hand, with more lines in each
// configuration.
func setByHand(t *testing.T, scheme string, lines ...string) (hosts []*managed) {
	t.Helper()
	var all []string
	for _, name := range []string{"one", "two", "three"} {
		h := newManaged(t, name)
		hosts, all = append(hosts, h), append(all, name+"="+scheme+"://127.0.0.1:"+h.peers)
	}
	for _, h := range hosts {
		before, err := os.ReadFile(h.file)
		if err != nil {
			t.Fatal(err)
		}
		h.configure(append([]string{
			string(before), fmt.Sprintf("name = %q", h.name), fmt.Sprintf("initial-cluster = %q", strings.Join(all, ",")),
			fmt.Sprintf("listen-peer-urls = %q", scheme+"://127.0.0.1:"+h.peers), fmt.Sprintf("initial-advertise-peer-urls = %q", scheme+"://127.0.0.1:"+h.peers),
			fmt.Sprintf("listen-client-urls = %q", scheme+"://127.0.0.1:"+h.clients), fmt.Sprintf("advertise-client-urls = %q", scheme+"://127.0.0.1:"+h.clients),
		}, lines...)...)
		h.launch()
	}
	for _, h := range hosts {
		h.ready()
	}
	return hosts
}

// cut kills a command of "kvd cluster" as soon as a file is in the data directory, unless it has
// ended before.
func (h *managed) cut(file string, args ...string) {
	h.t.Helper()
	cmd := exec.Command(oracle.Kvd(h.t).Path, append(append([]string{"cluster"}, args...), "--config-file="+h.file, "--address=127.0.0.1", "--no-start", "--yes")...)
	var said bytes.Buffer
	cmd.Env, cmd.Stdout, cmd.Stderr = oracle.Environment(), &said, &said
	if err := cmd.Start(); err != nil {
		h.t.Fatal(err)
	}
	ended := make(chan struct{})
	go func() { defer close(ended); cmd.Wait() }() // the file counts
	there := func() bool { _, err := os.Stat(h.data(file)); return err == nil }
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
}

// takes has a host's member take certificates by a command that is cut off at each step, and restarts
// the member.
func (h *managed) takes(want string, args ...string) string {
	h.t.Helper()
	for _, step := range []string{"tls/member.key", "tls/members.crt", "tls/peer.crt"} {
		h.cut(step, args...)
	}
	if said := h.cluster(args...); !strings.Contains(said, "Restart the member now") {
		h.t.Fatalf("%s: %q says\n%s", h.name, args, said)
	}
	h.disturb(h.Stop)
	said := h.cluster(args...)
	if !strings.Contains(said, want) {
		h.t.Errorf("%s: %q says\n%s", h.name, args, said)
	}
	return said
}

// leadAnew makes a host's member the leader while programs write: what is on its way to the one before
// may be lost, which etcd tells as an error.
func leadAnew(hosts []*managed, next *managed) {
	for _, h := range hosts {
		h.disturbances.Add(1)
	}
	lead(hosts, next)
	for _, h := range hosts {
		h.disturbances.Add(1)
	}
}

// adopt has a cluster that was set up by hand get an authority of its own, and returns when nothing
// else is trusted.
func adopt(t *testing.T, hosts []*managed) {
	t.Helper()
	word := token.FindString(hosts[0].takes("kvd cluster join kvd1-", "create"))
	for i, h := range hosts[1:] {
		if i == len(hosts)-2 { // it leads
			leadAnew(hosts, hosts[0])
		}
		h.takes("has taken the cluster's certificates", "join", word)
	}
	for _, h := range hosts[1:] { // whoever runs it once more, while the members exchange what they trust, breaks nothing
		for range 5 {
			h.cluster("join", word)
		}
	}
	settled(t, hosts[0])
	for _, h := range hosts {
		if _, err := os.Stat(h.data("tls/before.pem")); err == nil {
			t.Errorf("%s shows what it has shown before", h.name)
		}
	}
}

// settled waits until members trust one authority alone.
func settled(t *testing.T, holder *managed) {
	t.Helper()
	if err := within(healsIn, func(context.Context) error {
		if at := holder.exchange(); !strings.HasSuffix(at, " 1 1") && !strings.HasSuffix(at, " 1 2") {
			said, _ := holder.kvctl("cluster", "certificates")
			return fmt.Errorf("it is at %q: %s", at, said)
		}
		return nil
	}); err != nil {
		t.Fatal(err)
	}
}

// TestAPlainClusterGetsAnAuthorityWhileItServes turns members that speak plain text into such with
// certificates, one after the other. Then the keys are kept on one host, which is lost.
func TestAPlainClusterGetsAnAuthorityWhileItServes(t *testing.T) {
	t.Parallel() // it waits most of the time
	hosts := setByHand(t, "http")
	lead(hosts, hosts[2])
	p := beginPrograms(t, hosts, nil)
	adopt(t, hosts)
	awaitSigners(t, hosts, 2)
	if err := within(healsIn, func(context.Context) error {
		for _, h := range hosts {
			if answer, err := http.Get("http://127.0.0.1:" + h.peers + "/version"); err == nil {
				answer.Body.Close()
				if answer.StatusCode == http.StatusOK {
					return fmt.Errorf("%s speaks plain text with members", h.name)
				}
			}
		}
		return nil
	}); err != nil {
		t.Error(err)
	}
	if said := hosts[1].mustKvctl("member", "list"); strings.Count(said, "https://") != len(hosts) {
		t.Errorf("the members are\n%s", said)
	}
	p.moves()
	p.finish()

	files := filepath.Join(t.TempDir(), "root")
	hosts[0].mustKvctl("cluster", "certificates", "--export="+files)
	hosts[0].mustKvctl("cluster", "authority", "--signers=one")
	awaitSigners(t, hosts, 1)
	hosts[0].Kill()
	hosts = hosts[1:]
	id, _, _ := strings.Cut(lineWith(hosts[0].mustKvctl("member", "list"), ", one, "), ",")
	if err := within(healsIn, func(context.Context) error { _, err := hosts[0].kvctl("member", "remove", id); return err }); err != nil {
		t.Fatal(err)
	}
	p = beginPrograms(t, hosts, exported(t, files))
	p.moves()
	if said := hosts[0].cluster("create", "--new-authority"); !strings.Contains(said, "Restart the member now") {
		t.Errorf("it says\n%s", said)
	}
	hosts[1].disturbances.Add(1) // two members do nothing while one is restarted
	hosts[0].disturb(hosts[0].Stop)
	hosts[1].disturbances.Add(1)
	word := token.FindString(hosts[0].cluster("create"))
	hosts[1].cluster("join", word)
	settled(t, hosts[0])
	p.moves() // by certificates of the authority that is lost
	p.files.Store(func() *tls.Config {
		hosts[0].mustKvctl("cluster", "certificates", "--export="+files)
		return exported(t, files)
	}())
	p.moves()
	if said := hosts[0].mustKvctl("cluster", "rotate", "--now"); !strings.Contains(said, "is trusted no more") {
		t.Errorf("it says\n%s", said)
	}
	p.moves()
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

// sharedCertificate makes an authority, and one certificate for all hosts, as some do by hand. It
// returns the lines of the configuration, and how programs connect.
func sharedCertificate(t *testing.T) (lines []string, files *tls.Config) {
	t.Helper()
	dir := t.TempDir()
	sign := func(name string, form, by *x509.Certificate, with *ecdsa.PrivateKey) (*x509.Certificate, *ecdsa.PrivateKey) {
		key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		form.SerialNumber, form.Subject = big.NewInt(time.Now().UnixNano()), pkix.Name{CommonName: name}
		form.NotBefore, form.NotAfter, form.BasicConstraintsValid = time.Now().Add(-time.Hour), time.Now().Add(time.Hour), true
		if by == nil {
			by, with = form, key
		}
		der, signed := x509.CreateCertificate(rand.Reader, form, by, key.Public(), with)
		cert, parsed := x509.ParseCertificate(der)
		text, encoded := x509.MarshalECPrivateKey(key)
		err = errors.Join(err, signed, parsed, encoded,
			os.WriteFile(filepath.Join(dir, name+".crt"), pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), 0o600),
			os.WriteFile(filepath.Join(dir, name+".key"), pem.EncodeToMemory(&pem.Block{Type: "EC PRIVATE KEY", Bytes: text}), 0o600))
		if err != nil {
			t.Fatal(err)
		}
		return cert, key
	}
	ca, key := sign("ca", &x509.Certificate{IsCA: true, KeyUsage: x509.KeyUsageCertSign}, nil, nil)
	cert, own := sign("all", &x509.Certificate{
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}, ca, key)
	for _, side := range []string{"", "peer-"} {
		lines = append(lines, fmt.Sprintf("%scert-file = %q", side, filepath.Join(dir, "all.crt")), fmt.Sprintf("%skey-file = %q", side, filepath.Join(dir, "all.key")),
			fmt.Sprintf("%strusted-ca-file = %q", side, filepath.Join(dir, "ca.crt")), side+"client-cert-auth = true")
	}
	roots := x509.NewCertPool()
	roots.AddCert(ca)
	return lines, &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{{Certificate: [][]byte{cert.Raw}, PrivateKey: own}}}
}

// TestAClusterWithCertificatesByHandGetsAnAuthorityWhileItServes does so with members that have one certificate
// together. That opens nothing among members afterwards; clients are let in as before.
func TestAClusterWithCertificatesByHandGetsAnAuthorityWhileItServes(t *testing.T) {
	t.Parallel() // it waits most of the time
	lines, files := sharedCertificate(t)
	hosts := setByHand(t, "https", lines...)
	lead(hosts, hosts[2])
	p := beginPrograms(t, hosts, files)
	adopt(t, hosts)
	p.moves()
	p.finish()
	stranger := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true, Certificates: files.Certificates}, DisableKeepAlives: true}}
	if err := within(healsIn, func(context.Context) error { // each member forgets it when it has heard of the last step
		for _, h := range hosts {
			if answer, err := stranger.Get("https://127.0.0.1:" + h.peers + "/members"); err == nil {
				answer.Body.Close()
				return fmt.Errorf("%s takes the certificate from before for a member's: %s", h.name, answer.Status)
			}
		}
		return nil
	}); err != nil {
		t.Error(err)
	}
}
