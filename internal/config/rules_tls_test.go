package config

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"os"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestPeerCertificateAuthIsDisabledOnlyIfUnverifiable(t *testing.T) {
	for _, c := range []struct {
		more    []string
		asked   bool
		warning string
	}{
		{nil, false, "peer-client-cert-auth has no effect with peer-auto-tls"},
		{[]string{"--peer-trusted-ca-file=/ca"}, true, "only if peer-trusted-ca-file contains it"},
		{[]string{"--peer-cert-file=/crt", "--peer-key-file=/key"}, true, ""},
	} {
		args := append([]string{"--peer-auto-tls", "--peer-client-cert-auth"}, c.more...)
		loaded := testkit.Value(Load(args, nil, func(string) ([]byte, error) { return nil, os.ErrNotExist }))(t)
		said := strings.Join(loaded.Warnings, "\n")
		if loaded.PeerTLS.ClientCertAuth != c.asked || !strings.Contains(said, c.warning) || c.warning == "" && strings.Contains(said, "peer-auto-tls") {
			t.Errorf("%q: ClientCertAuth is %v, with the warnings %q", c.more, loaded.PeerTLS.ClientCertAuth, said)
		}
	}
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
