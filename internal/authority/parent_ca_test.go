package authority

import (
	"bytes"
	"crypto"
	"crypto/ecdsa"
	"crypto/rand"
	"crypto/sha1"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"time"
)

// corporation is a company's authority.
type corporation struct {
	root *x509.Certificate
	key  crypto.Signer
}

// newCorporation returns a company's root that allows some authorities one below the other.
func newCorporation(t *testing.T, depth int) *corporation {
	t.Helper()
	key, _, err := NewKey()
	must(t, err)
	form := &x509.Certificate{
		SerialNumber: serial(), Subject: pkix.Name{CommonName: "Example Corp"}, NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(caValidity),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign, MaxPathLen: depth, MaxPathLenZero: depth == 0,
	}
	der, err := x509.CreateCertificate(rand.Reader, form, form, key.Public(), key)
	must(t, err)
	root, err := x509.ParseCertificate(der)
	must(t, err)
	return &corporation{root, key}
}

// signs signs the authority's request, changed by edit.
func (c *corporation) signs(t *testing.T, a *Authority, edit func(*x509.Certificate)) []byte {
	t.Helper()
	asked, err := a.ParentCA()
	must(t, err)
	block, _ := pem.Decode(asked.Request)
	request, err := x509.ParseCertificateRequest(block.Bytes)
	must(t, err)
	must(t, request.CheckSignature())
	form := &x509.Certificate{
		SerialNumber: serial(), RawSubject: request.RawSubject, ExtraExtensions: request.Extensions,
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(caValidity),
	}
	edit(form)
	der, err := x509.CreateCertificate(rand.Reader, form, c.root, request.PublicKey, c.key)
	must(t, err)
	return append(encode("CERTIFICATE", der), encode("CERTIFICATE", c.root.Raw)...)
}

func asIs(*x509.Certificate) {}

// verifyLikeOpenSSL checks a certificate as OpenSSL does: it follows the first certificate that fits, and
// tries no other way.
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
			return fmt.Errorf("who has signed %q is not known", cert.Subject)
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

func TestProgramsThatTrustTheCompanyBelieveTheMembers(t *testing.T) {
	for _, depth := range []int{1, -1} {
		v, c := newFleet(t), newCorporation(t, depth)
		must(t, v.pass(v.open()))
		before := v.open().current().clients[0].cert
		check := func(when string) {
			t.Helper()
			for url := range v.hosts {
				shown := v.certificates(url)
				if err := verifyLikeOpenSSL(shown.Client, c.root); err != nil {
					t.Errorf("depth %d, %s: %s is not believed by who trusts the company: %v", depth, when, url, err)
				}
				if err := verifyLikeOpenSSL(shown.Client, before); err != nil && depth != 1 {
					t.Errorf("depth %d, %s: %s is not believed by who trusts the authority before: %v", depth, when, url, err)
				}
				if verifyPEM(shown.Client, shown.Members, v.now) == nil || bytes.Contains(shown.Clients, encode("CERTIFICATE", c.root.Raw)) {
					t.Errorf("%s: the company is trusted by members", when)
				}
			}
		}
		must(t, v.open().Certify(c.signs(t, v.open(), asIs)))
		must(t, v.pass(v.open()))
		check("signed")
		key, _, err := NewKey()
		must(t, err)
		_, err = v.open().SignClient(key.Public(), "app", DefaultValidity) // so that the authority before stays
		must(t, err)

		must(t, v.open().Rotate())
		a := v.open()
		for range 3 {
			must(t, v.pass(a))
			check("waiting")
		}
		if r, err := a.Rotation(); err != nil || r.Step != TrustNew || !strings.Contains(r.Waiting, "kvctl cluster certify") {
			t.Errorf("it does not wait for the company: %+v, %v", r, err)
		}
		must(t, a.Certify(c.signs(t, a, asIs)))
		for range 5 {
			v.now = v.now.Add(time.Second)
			must(t, v.pass(v.open()))
			check("exchanging")
		}
		a = v.open()
		must(t, a.ForceStep())
		must(t, v.pass(v.open()))
		for url := range v.hosts {
			if err := verifyLikeOpenSSL(v.certificates(url).Client, c.root); err != nil {
				t.Errorf("depth %d: after the exchange: %v", depth, err)
			}
		}
		if r, err := v.open().Rotation(); err != nil || r.Step != Idle {
			t.Errorf("it is at %+v, %v", r, err)
		}
	}
}

func TestWhatACompanyHasSignedIsChecked(t *testing.T) {
	v, c := newFleet(t), newCorporation(t, 1)
	a := v.open()
	good := c.signs(t, a, asIs)
	other := newFleet(t).open()
	first, _, _ := strings.Cut(string(good), "-----END CERTIFICATE-----\n")
	for want, text := range map[string][]byte{
		"is for another key":                c.signs(t, other, asIs),
		"may not sign others":               c.signs(t, a, func(f *x509.Certificate) { f.ExtraExtensions = nil }),
		"has to keep the request's name":    c.signs(t, a, func(f *x509.Certificate) { f.RawSubject = nil; f.Subject.CommonName = "kvd" }),
		"another subjectKeyIdentifier":      c.signs(t, a, otherKeyID),
		`that of "CN=Example Corp" is miss`: []byte(first + "-----END CERTIFICATE-----\n"),
		"certificate has expired":           c.signs(t, a, func(f *x509.Certificate) { f.NotAfter = time.Now().Add(-time.Minute) }),
		"too many intermediates":            newCorporation(t, 0).signs(t, a, asIs),
		`"db1" is not permitted`:            c.signs(t, a, func(f *x509.Certificate) { f.PermittedDNSDomains = []string{"example.com"} }),
		"no certificate in PEM":             []byte("hello"),
	} {
		if err := a.Certify(text, "db1"); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("want %q, got %v", want, err)
		}
	}
	if now, err := a.ParentCA(); err != nil || now.Signed != nil {
		t.Errorf("it keeps what it has refused: %s, %v", now.Signed, err)
	}
	must(t, a.Certify(good))
	if now, err := v.open().ParentCA(); err != nil || !bytes.Equal(now.Signed, good) {
		t.Errorf("it keeps %s, %v", now.Signed, err)
	}
}

// otherKeyID names the key in another way than the request.
func otherKeyID(f *x509.Certificate) {
	f.IsCA, f.BasicConstraintsValid, f.KeyUsage, f.ExtraExtensions, f.SubjectKeyId = true, true, x509.KeyUsageCertSign, nil, []byte("another")
}

func TestACompanyMayNameTheKeyByItsSHA1(t *testing.T) {
	a := newFleet(t).open()
	point, err := a.current().clients[0].key.Public().(*ecdsa.PublicKey).Bytes()
	must(t, err)
	sum := sha1.Sum(point)
	must(t, a.Certify(newCorporation(t, 1).signs(t, a, func(f *x509.Certificate) {
		f.ExtraExtensions, f.SubjectKeyId = nil, sum[:]
		f.IsCA, f.BasicConstraintsValid, f.KeyUsage = true, true, x509.KeyUsageCertSign
	})))
}

func TestACompanyMayPermitItsOwnNamesAlone(t *testing.T) {
	v, c := newFleet(t), newCorporation(t, 1)
	a := v.open()
	must(t, a.Certify(c.signs(t, a, func(f *x509.Certificate) {
		f.PermittedDNSDomains = []string{"one", "two", "three"}
		f.PermittedIPRanges = []*net.IPNet{{IP: net.IP{10, 0, 0, 0}, Mask: net.CIDRMask(8, 32)}}
	}), "one", "two", "three"))
	must(t, v.pass(a))
	for url := range v.hosts {
		must(t, verifyPEM(v.certificates(url).Client, encode("CERTIFICATE", c.root.Raw), v.now))
		must(t, v.served[url].VerifyHostname("localhost")) // members do not look at the company
	}
}
