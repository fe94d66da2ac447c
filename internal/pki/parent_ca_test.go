package pki

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/sha1"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// testParentCA is a parent CA.
type testParentCA struct{ *testkit.CA }

// newTestParentCA returns a root CA with a path length constraint, or without one if depth is -1.
func newTestParentCA(t *testing.T, depth int) testParentCA {
	return testParentCA{testkit.NewCA(t, testkit.CommonName("Example Corp"), testkit.Valid(-time.Hour, caValidity), func(c *x509.Certificate) {
		c.MaxPathLen, c.MaxPathLenZero = depth, depth == 0
	})}
}

// sign signs the CA's signing request, after edit has changed the template.
func (c testParentCA) sign(t *testing.T, a *CA, edit func(*x509.Certificate)) []byte {
	t.Helper()
	asked := testkit.Value(a.ParentCA())(t)
	block, _ := pem.Decode(asked.Request)
	request := testkit.Value(x509.ParseCertificateRequest(block.Bytes))(t)
	testkit.Must(t, request.CheckSignature())
	template := &x509.Certificate{
		SerialNumber: serial(), RawSubject: request.RawSubject, ExtraExtensions: request.Extensions,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(caValidity),
	}
	edit(template)
	_, text := c.Sign(template, request.PublicKey)
	return append(text, c.CertPEM...)
}

func asIs(*x509.Certificate) {}

// verifyLikeOpenSSL verifies a certificate as OpenSSL does: it follows the first matching issuer
// and tries no other path.
func verifyLikeOpenSSL(shown []byte, trusted ...*x509.Certificate) error {
	given, err := parseCertificates(shown)
	if err != nil {
		return err
	}
	issued := func(cert *x509.Certificate) func(*x509.Certificate) bool {
		return func(by *x509.Certificate) bool {
			return bytes.Equal(by.RawSubject, cert.RawIssuer) && bytes.Equal(by.SubjectKeyId, cert.AuthorityKeyId) && cert.CheckSignatureFrom(by) == nil
		}
	}
	cert := given[0]
	for below := 0; below <= len(given); below++ {
		at, list := slices.IndexFunc(trusted, issued(cert)), trusted
		done := at >= 0
		if !done {
			at, list = slices.IndexFunc(given, issued(cert)), given
		}
		if at < 0 {
			return fmt.Errorf("the issuer of %q is unknown", cert.Subject)
		}
		if cert = list[at]; cert.MaxPathLen >= 0 && cert.MaxPathLen < below {
			return fmt.Errorf("%q is followed by %d others", cert.Subject, below)
		}
		if done {
			return nil
		}
	}
	return errors.New("it leads in circles")
}

func TestClientsThatTrustTheParentCAAcceptTheMembers(t *testing.T) {
	t.Parallel()
	for _, depth := range []int{1, -1} {
		f, c := newFleet(t), newTestParentCA(t, depth)
		testkit.Must(t, f.pass(f.open()))
		before := f.open().current().clients[0].cert
		check := func(when string) {
			t.Helper()
			for url := range f.hosts {
				shown := f.certificates(url)
				if err := verifyLikeOpenSSL(shown.Client, c.X509); err != nil {
					t.Errorf("depth %d, %s: a client that trusts the parent CA rejects %s: %v", depth, when, url, err)
				}
				if err := verifyLikeOpenSSL(shown.Client, before); err != nil && depth != 1 {
					t.Errorf("depth %d, %s: a client that trusts the old CA rejects %s: %v", depth, when, url, err)
				}
				if f.verify(shown.Client, shown.Members) == nil || bytes.Contains(shown.Clients, c.CertPEM) {
					t.Errorf("%s: the members trust the parent CA", when)
				}
			}
		}
		testkit.Must(t, f.open().Certify(c.sign(t, f.open(), asIs)))
		testkit.Must(t, f.pass(f.open()))
		check("signed")
		f.signClient(f.open(), "app", DefaultValidity) // This keeps the previous CA in use.

		testkit.Value(f.open().Rotate())(t)
		a := f.open()
		for range 3 {
			testkit.Must(t, f.pass(a))
			check("waiting")
		}
		if r, err := a.rotation(noClients); err != nil || r.Step != string(TrustNew) || !strings.Contains(r.Waiting, "kvctl cluster certify") {
			t.Errorf("the rotation does not wait for the parent CA: %+v, %v", r, err)
		}
		testkit.Must(t, a.Certify(c.sign(t, a, asIs)))
		for range 5 {
			f.now = f.now.Add(time.Second)
			testkit.Must(t, f.pass(f.open()))
			check("exchanging")
		}
		a = f.open()
		testkit.Must(t, a.ForceStep())
		testkit.Must(t, f.pass(f.open()))
		for url := range f.hosts {
			if err := verifyLikeOpenSSL(f.certificates(url).Client, c.X509); err != nil {
				t.Errorf("depth %d: after the rotation: %v", depth, err)
			}
		}
		if r, err := f.open().rotation(noClients); err != nil || r.Step != string(Idle) {
			t.Errorf("the rotation is at %+v, %v", r, err)
		}
	}
}

func TestCertifyValidatesParentChain(t *testing.T) {
	v, c := newFleet(t), newTestParentCA(t, 1)
	a := v.open()
	good := c.sign(t, a, asIs)
	other := newFleet(t).open()
	first, _, _ := strings.Cut(string(good), "-----END CERTIFICATE-----\n")
	for want, text := range map[string][]byte{
		"does not match the key of the cluster's CA":   c.sign(t, other, asIs),
		"is not allowed to sign other certificates":    c.sign(t, a, func(f *x509.Certificate) { f.ExtraExtensions = nil }),
		"must keep the request's subject":              c.sign(t, a, func(f *x509.Certificate) { f.RawSubject = nil; f.Subject.CommonName = "kvd" }),
		"a different subjectKeyIdentifier":             c.sign(t, a, otherKeyID),
		`the certificate of "CN=Example Corp" is miss`: []byte(first + "-----END CERTIFICATE-----\n"),
		"certificate has expired":                      c.sign(t, a, func(f *x509.Certificate) { f.NotAfter = time.Now().Add(-time.Minute) }),
		"too many intermediates":                       newTestParentCA(t, 0).sign(t, a, asIs),
		`"db1" is not permitted`:                       c.sign(t, a, func(f *x509.Certificate) { f.PermittedDNSDomains = []string{"example.com"} }),
		"no PEM-encoded certificate":                   []byte("hello"),
	} {
		wantError(t, a.Certify(text, "db1"), want)
	}
	if now, err := a.ParentCA(); err != nil || now.Signed != nil {
		t.Errorf("a rejected chain was stored: %s, %v", now.Signed, err)
	}
	testkit.Must(t, a.Certify(good))
	if now, err := v.open().ParentCA(); err != nil || !bytes.Equal(now.Signed, good) {
		t.Errorf("the stored chain is %s, %v", now.Signed, err)
	}
}

// otherKeyID sets a subject key ID that differs from the one in the request.
func otherKeyID(f *x509.Certificate) {
	f.IsCA, f.BasicConstraintsValid, f.KeyUsage, f.ExtraExtensions, f.SubjectKeyId = true, true, x509.KeyUsageCertSign, nil, []byte("another")
}

func TestParentCAMayUseSHA1KeyID(t *testing.T) {
	a := newFleet(t).open()
	point := testkit.Value(a.current().clients[0].key.Public().(*ecdsa.PublicKey).Bytes())(t)
	sum := sha1.Sum(point)
	testkit.Must(t, a.Certify(newTestParentCA(t, 1).sign(t, a, func(f *x509.Certificate) {
		f.ExtraExtensions, f.SubjectKeyId = nil, sum[:]
		f.IsCA, f.BasicConstraintsValid, f.KeyUsage = true, true, x509.KeyUsageCertSign
	})))
}

func TestParentCAMayHaveNameConstraints(t *testing.T) {
	v, c := newFleet(t), newTestParentCA(t, 1)
	a := v.open()
	testkit.Must(t, a.Certify(c.sign(t, a, func(f *x509.Certificate) {
		f.PermittedDNSDomains = []string{"one", "two", "three"}
		f.PermittedIPRanges = []*net.IPNet{{IP: net.IP{10, 0, 0, 0}, Mask: net.CIDRMask(8, 32)}}
	}), "one", "two", "three"))
	testkit.Must(t, v.pass(a))
	for url := range v.hosts {
		testkit.Must(t, v.verify(v.certificates(url).Client, c.CertPEM))
		testkit.Must(t, v.served[url].VerifyHostname("localhost")) // Members do not verify against the parent CA.
	}
}

func TestParentRootMayHaveSignedItselfWithSHA1(t *testing.T) {
	parent := testParentCA{testkit.NewCA(t, func(c *x509.Certificate) { c.SignatureAlgorithm = x509.ECDSAWithSHA1 })}
	a := newFleet(t).open()
	testkit.Must(t, a.Certify(parent.sign(t, a, asIs)))
	if got := a.ParentExpiry(); !got.Equal(parent.X509.NotAfter) {
		t.Errorf("the chain expires at %v", got)
	}
}
