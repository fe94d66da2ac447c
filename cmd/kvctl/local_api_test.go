package main

import (
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"kvd/internal/client/apiclient"
	"kvd/internal/testkit"
	"kvd/internal/testkit/fakeetcd"
)

// In a cluster with the built-in CA, operators have no client certificate at hand. Access to the
// local socket must be enough to query the other members, too.
func TestLocalSocketProvidesTheCertificateForOtherMembers(t *testing.T) {
	f := &fake{name: "A"}
	calls := fakeetcd.New(f)

	pages := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/metrics" {
			fmt.Fprintf(w, "kvd_backup_last_timestamp_seconds{target=\"file:///b\"} %d\n", time.Now().Unix())
			return
		}
		calls.ServeHTTP(w, r)
	})
	member := httptest.NewUnstartedServer(pages)
	member.EnableHTTP2 = true
	var rejected atomic.Int32
	ca := testkit.NewCA(t)
	cert := ca.Issue("member")
	member.TLS = &tls.Config{Certificates: []tls.Certificate{cert.TLS}, ClientAuth: tls.RequestClientCert, VerifyConnection: func(c tls.ConnectionState) error {
		if len(c.PeerCertificates) == 0 {
			rejected.Add(1)
			return errors.New("no certificate")
		}
		return nil
	}}
	member.StartTLS()
	defer member.Close()
	f.ends = []string{member.URL}

	dir := t.TempDir()
	files := apiclient.HostFiles{Key: cert.KeyFile, Certificate: cert.CertFile, Authorities: ca.CertFile, PeerCertificate: cert.CertFile, PeerAuthorities: ca.CertFile}

	socket := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/kvd/cluster/files" {
			_ = json.NewEncoder(w).Encode(files) // A failed write makes the test fail.
			return
		}
		pages(w, r)
	}))
	socket.Listener.Close()
	socket.Listener = testkit.Value(net.Listen("unix", filepath.Join(dir, apiclient.SocketName)))(t)
	socket.Config.Protocols = new(http.Protocols)
	socket.Config.Protocols.SetHTTP1(true)
	socket.Config.Protocols.SetUnencryptedHTTP2(true)
	socket.Start()
	defer socket.Close()

	here := "unix://" + filepath.Join(dir, apiclient.SocketName)
	for command, want := range map[string]string{
		"status":                    "up to date, file:///b",
		"doctor":                    "linearizable reads take at most",
		"defrag --cluster":          "Finished defragmenting etcd member[" + member.URL,
		"endpoint health --cluster": member.URL + " is healthy",
		"endpoint hashkv --cluster": member.URL + ", 3456789012",
		"endpoint status --cluster": member.URL + ", ",
	} {
		args := append([]string{"--endpoints=" + here}, strings.Fields(command)...)
		if r := runWith(nil, "", args); !strings.Contains(r.out, want) || strings.Contains(r.out, "no response") {
			t.Errorf("%s: status %d\n%s%s", command, r.code, r.out, r.errs)
		}
	}
	newHost(t)
	for _, e := range []string{here, "unix:" + filepath.Join(dir, apiclient.SocketName)} {
		r := runWith(nil, "", []string{"support", "-o", "-", "--config-file=kvd.toml", "--command-timeout=1m", "--endpoints=" + e})
		files := testkit.Unpack(t, []byte(r.out))
		found := map[string]int{}
		for name := range files {
			found[filepath.Base(name)]++
		}
		if found["status.json"] != 2 || found["metrics.txt"] != 2 { // from the socket and from the member's URL
			t.Errorf("support through %s is incomplete:\n%s", e, files["CONTENTS"])
		}
	}
	if n := rejected.Load(); n > 0 {
		t.Errorf("the member refused and logged %d connections without a certificate", n)
	}
}
