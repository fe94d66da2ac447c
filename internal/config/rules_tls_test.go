package config

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"math/big"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestRequestForClientCertificatesIsEnforcedOrRejected(t *testing.T) {
	const (
		clients  = " --cert-file=/crt --key-file=/key --advertise-client-urls=https://a:1 --listen-client-urls=https://127.0.0.1:1"
		peerURL  = " --listen-peer-urls=https://127.0.0.1:2"
		peers    = " --peer-cert-file=/crt --peer-key-file=/key" + peerURL
		autoPeer = "--peer-auto-tls --peer-client-cert-auth" + peerURL
	)
	for args, want := range map[string]string{
		autoPeer:                                 "cannot verify the self-signed certificates",
		autoPeer + " --peer-trusted-ca-file=/ca": "",
		autoPeer + peers:                         "",
		"--peer-auto-tls" + peerURL:              "",

		"--client-cert-auth --cert-file=/crt --key-file=/key":           "use https:// in listen-client-urls",
		"--client-cert-auth" + clients + ",http://127.0.0.1:1":          "",
		"--peer-client-cert-auth --listen-peer-urls=http://127.0.0.1:2": "",
		"--peer-client-cert-auth --listen-peer-urls=http://10.0.0.1:2":  "until the members have moved from http:// to https://",
		"--peer-cert-allowed-cn=a --listen-peer-urls=http://0.0.0.0:2":  "peer-cert-allowed-cn cannot be enforced without TLS",
		"--peer-client-cert-auth" + peers + ",http://127.0.0.1:2":       "",
		"--peer-client-cert-auth":                                       "",

		"--client-cert-allowed-hostname=a" + clients:                       "set trusted-ca-file",
		"--client-cert-allowed-hostname=a --trusted-ca-file=/ca" + clients: "",
		"--peer-cert-allowed-cn=a" + peers:                                 "set peer-trusted-ca-file",
		"--peer-cert-allowed-hostname=a" + peers:                           "set peer-trusted-ca-file",
		"--peer-cert-allowed-cn=a --peer-client-cert-auth" + peers:         "",
	} {
		c, err := sources{args: strings.Fields(args)}.load()
		if (err != nil) != (want != "") || !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("%s: got the error %v, want %q", args, err, want)
		}
		if err == nil && c.PeerTLS.ClientCertAuth != strings.Contains(args, "--peer-client-cert-auth") {
			t.Errorf("%s: peer-client-cert-auth is %v", args, c.PeerTLS.ClientCertAuth)
		}
	}
}

func TestRequestForClientCertificatesInAnIgnoredPlaceIsRejected(t *testing.T) {
	const nested = "peer-transport-security: {client-cert-auth: true}\n"
	there := files{
		"/own.toml": "", "/chosen.toml": "client-cert-auth = false", "/open.yml": "client-transport-security: {client-cert-auth: false}",
		"/nested.yml": nested, "/top.yml": "peer-client-cert-auth: yes", "/both.yml": nested + "peer-client-cert-auth: true",
		"/off.yml": "client-cert-auth: false", "/ca.yml": "trusted-ca-file: /ca",
	}
	for _, c := range []struct{ args, environ, want string }{
		{"--config-file=/own.toml", "ETCD_CLIENT_CERT_AUTH=true", "rename the ETCD_ variables to KVD_CLIENT_CERT_AUTH"},
		{"--config-file=/own.toml", "ETCD_CLIENT_CERT_AUTH=false", ""},
		{"--config-file=/own.toml --trusted-ca-file=/ca", "ETCD_CLIENT_CERT_AUTH=true", ""},
		{"--config-file=/chosen.toml", "ETCD_CLIENT_CERT_AUTH=true", ""},
		{"--config-file=/open.yml --client-cert-auth", "", "set it in /open.yml"},
		{"--config-file=/open.yml", "ETCD_PEER_CLIENT_CERT_AUTH=true", "set it in /open.yml"},
		{"--config-file=/open.yml", "KVD_CLIENT_CERT_AUTH=true", "set it in /open.yml"},
		{"--config-file=/nested.yml --peer-client-cert-auth", "", ""},
		{"--config-file=/top.yml", "", "it belongs below peer-transport-security"},
		{"--config-file=/ca.yml", "", "it belongs below client-transport-security"},
		{"--config-file=/both.yml", "", ""},
		{"--config-file=/off.yml", "", ""},
	} {
		_, err := LoadAsEtcd(strings.Fields(c.args), strings.Fields(c.environ), there.read)
		if (err != nil) != (c.want != "") || !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("%s %s: got the error %v, want %q", c.environ, c.args, err, c.want)
		}
	}
}

func TestSelfSignedPeersWithATrustedCACauseAWarning(t *testing.T) {
	c := mustLoad(t, sources{args: []string{"--peer-auto-tls", "--peer-trusted-ca-file=/ca"}})
	testkit.Contains(t, strings.Join(c.Warnings, "\n"), "only if peer-trusted-ca-file contains it")
}

// The service would not start with such a certificate.
func TestCheckRejectsProxyCertificateWithCommonName(t *testing.T) {
	certificate := func(name string) string {
		public, key, err := ed25519.GenerateKey(rand.Reader)
		testkit.Must(t, err)
		form := &x509.Certificate{SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name, Organization: []string{"kvd"}}}
		der := testkit.Value(x509.CreateCertificate(rand.Reader, form, form, public, key))(t)
		return string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY"})) + string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
	}
	inUTF16 := testkit.SavedForms(t, certificate("root"))["UTF-16LE"]
	there := files{"/root.pem": inUTF16, "/proxy.pem": certificate(""), "/broken.pem": "no certificate"}
	own := func(file string) []string { return []string{"--cert-file=" + file, "--key-file=" + file} }
	shown := func(file string) []string { return []string{"--client-cert-file=" + file, "--client-key-file=" + file} }
	for what, c := range map[string]struct {
		args  []string
		fault string
	}{
		"its own":              {own("/root.pem"), `fault: flag --cert-file: /root.pem has the common name "root"`},
		"that for members":     {append(own("/proxy.pem"), shown("/root.pem")...), `fault: flag --client-cert-file: /root.pem has the common name "root"`},
		"a name not for them":  {append(own("/root.pem"), shown("/proxy.pem")...), ""},
		"none":                 {own("/proxy.pem"), ""},
		"what cannot be read":  {own("/gone.pem"), ""},
		"what is none":         {own("/broken.pem"), ""},
		"said to be meant":     {append(own("/root.pem"), "--proxy-share-certificate-user"), ""},
		"a member's":           {append(own("/root.pem"), "--proxy=off"), ""},
		"members without TLS":  {append(own("/root.pem"), "--proxy-endpoints=http://a:1,b:2"), ""},
		"some members with it": {append(own("/root.pem"), "--proxy-endpoints=http://a:1,https://b:2"), "fault: flag --cert-file"},
	} {
		text, status := Check(append([]string{"--config-file=", "--proxy=on"}, c.args...), nil, there.read, nil)
		if (status != 0) != (c.fault != "") || !strings.Contains(text, c.fault) {
			t.Errorf("%s: %d\n%s", what, status, text)
		}
	}
}
