package peer

import (
	"crypto/tls"
	"errors"
	"io"
	"net/url"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/testkit"
	"kvd/internal/transport/listen"
)

// The other member stands in for an impostor, which never closes a stream.
func TestStreamsCloseWhenCertificateIsNoLongerTrusted(t *testing.T) {
	t.Parallel()
	for reason, change := range map[string]func(*testing.T, *listen.Files, *testkit.CA, testkit.Cert){
		"unknown authority": func(t *testing.T, f *listen.Files, _ *testkit.CA, _ testkit.Cert) {
			f.TrustedCA = testkit.NewCA(t).CertFile
		},
		"is revoked": func(_ *testing.T, f *listen.Files, ca *testkit.CA, shown testkit.Cert) {
			f.CRL = ca.Revoke("crl", shown)
		},
	} {
		t.Run(reason, func(t *testing.T) {
			t.Parallel()
			ca := testkit.NewCA(t)
			shown, files := ca.Issue("b"), listen.Files{TrustedCA: ca.CertFile}
			ofA := testkit.Value(listen.NewCredentials(files, listen.Policy{}))(t)
			ofB := testkit.Value(listen.NewCredentials(listen.Files{Cert: shown.CertFile, Key: shown.KeyFile}, listen.Policy{}))(t)
			ports := testkit.Value(listen.Open(t.Context(), listen.Role{
				URLs: []url.URL{{Scheme: "https", Host: "127.0.0.1:0"}}, Options: listen.Options{Protocol: listen.HTTP, Credentials: ofB},
			}, nil))(t)
			a := newMember(t, 0xa, func(o *Options, _ *receivers) { o.TLS, o.ReviewServer = ofA.Client, ofA.ReviewServer })
			connectAll(t, a, newMemberOn(t, 0xb, ports[0], "https", func(o *Options, _ *receivers) {
				o.ReadTimeout = 3 * time.Second // for one heartbeat per second
			}))
			change(t, &files, ca, shown)
			testkit.Must(t, ofA.Replace(files))
			testkit.Eventually(t, "both streams are cut", func() bool { return len(a.log.Lines("lost a stream", "no longer trusted", reason)) == 2 })
		})
	}
}

func TestSilentStreamGetsNoGracePeriod(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var distrust error
		body := &verifiedBody{
			ReadCloser: io.NopCloser(strings.NewReader("ab")), next: time.Now(),
			verify: func(*tls.ConnectionState) error { return distrust },
		}
		testkit.Value(body.Read(make([]byte, 1)))(t)
		distrust = errors.New("unknown authority")
		time.Sleep(time.Minute)
		if n, err := body.Read(make([]byte, 1)); n != 0 || !errors.Is(err, distrust) {
			t.Errorf("Read returned %d, %v", n, err)
		}
	})
}
