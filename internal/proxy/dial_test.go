package proxy

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/testkit"
	"kvd/internal/transport/listen"
)

func TestClientURLsParseToDialTargets(t *testing.T) {
	for text, want := range map[string]dialTarget{
		"a:1":                {"tcp", "a:1", "a:1", false},
		"https://[::1]:1/":   {"tcp", "[::1]:1", "[::1]:1", true},
		"unix://localhost:1": {"unix", "localhost:1", "localhost", false},
		"unixs:///run/s":     {"unix", "/run/s", "localhost", true},
		"unix:s":             {"unix", "s", "localhost", false},
		"ftp://a:1":          {},
	} {
		if got, err := parseDialTarget(text); got != want || (err != nil) != (want == dialTarget{}) {
			t.Errorf("%s: %v, %v", text, got, err)
		}
	}
}

func TestReviewRejectsAMembersCertificateWithoutGraceIfRevoked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ca := testkit.NewCA(t)
		shown := ca.Issue("member", testkit.Hosts("member"), testkit.Valid(-time.Hour, time.Minute))
		ours, theirs := net.Pipe()
		defer ours.Close()
		go tls.Server(theirs, &tls.Config{Certificates: []tls.Certificate{shown.TLS}, SessionTicketsDisabled: true}).HandshakeContext(context.Background())
		conn := tls.Client(ours, &tls.Config{RootCAs: ca.Pool(), ServerName: "member"})
		testkit.Must(t, conn.HandshakeContext(t.Context()))
		files := testkit.Value(listen.NewCredentials(listen.Files{TrustedCA: ca.CertFile}, listen.Policy{}))(t)
		es := newEndpoints(Options{}, Dependencies{Review: files.ReviewServer, Log: slog.New(slog.DiscardHandler)})
		testkit.Value(es.review(conn))(t)
		time.Sleep(2 * time.Minute)
		if grace, why := es.review(conn); grace != reviewGrace || why == nil || !strings.Contains(why.Error(), "certificate expired") {
			t.Errorf("after its end: %v, %v", grace, why)
		}
		testkit.Must(t, files.Replace(listen.Files{TrustedCA: ca.CertFile, CRL: ca.Revoke("crl", shown)}))
		if grace, why := es.review(conn); grace != 0 || !errors.Is(why, listen.ErrRevoked) {
			t.Errorf("revoked: %v, %v", grace, why)
		}
	})
}
