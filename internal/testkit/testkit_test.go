package testkit

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"testing"
	"testing/synctest"
	"time"
)

func TestRetryReturnsSuccessOrTheLastError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		start := time.Now()
		err := RetryFor(time.Minute, func(context.Context) error { return io.EOF })
		if waited := time.Since(start); !errors.Is(err, io.EOF) || waited < time.Minute || waited > time.Minute+maxPause {
			t.Errorf("after %s: %v", waited, err)
		}
		attempts := 0
		Retry(t, "the attempt after one that hangs", func(ctx context.Context) error {
			if attempts++; attempts == 1 {
				<-ctx.Done()
			}
			return ctx.Err()
		})
		if attempts != 2 {
			t.Errorf("%d attempts", attempts)
		}
	})
}

func TestLogWaitsForALineWithAllTexts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log Log
		log.Logger().Debug("joined", "member", "a")
		time.AfterFunc(time.Second, func() { log.Logger().Info("joined", "member", "b") })
		log.Wait(t, "joined", "member=b")
		if log.Count("joined") != 2 || log.Count("member=a", "member=b") != 0 {
			t.Error(&log)
		}
	})
}

func TestIssuedCertificatesVerifyAsTheirOptionsSay(t *testing.T) {
	root := NewCA(t)
	ca := root.Intermediate("below")
	for cert, valid := range map[string]bool{
		ca.Issue("plain").CertFile:                                     true,
		ca.Issue("elsewhere", Hosts("a.example", "::1")).CertFile:      false,
		ca.Issue("expired", Valid(-time.Hour, -time.Minute)).CertFile:  false,
		ca.Issue("client", Usage(x509.ExtKeyUsageClientAuth)).CertFile: false,
		NewCA(t).Issue("foreign").CertFile:                             false,
	} {
		pair := Value(tls.LoadX509KeyPair(cert, cert[:len(cert)-len("crt")]+"key"))(t)
		if _, err := pair.Leaf.Verify(x509.VerifyOptions{Roots: root.Pool(), Intermediates: ca.Pool(), DNSName: "127.0.0.1"}); (err == nil) != valid {
			t.Errorf("%s: %v", cert, err)
		}
	}
}
