package proxy

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"kvd/internal/testkit"
)

// The members briefly have no leader.
func TestRegistrationSurvivesAFailedRenewal(t *testing.T) {
	t.Parallel()
	member := startFake(t, newHistory())
	member.rejectRenewals = renewalTries
	startProxy(t, Options{Registration: Registration{Prefix: "proxies", Address: "here:1", TTL: 6 * time.Second}}, member)
	testkit.Eventually(t, "its lease is renewed", func() bool {
		return counted(member, func() int { return member.renewals }) > renewalTries+1
	})
	if n := counted(member, func() int { return member.revoked }); n > 0 {
		t.Errorf("the registration was removed %d times", n)
	}
}

// The proxy retries every second, and may be denied forever.
func TestRepeatedRegistrationFailureIsLoggedOnce(t *testing.T) {
	t.Parallel()
	member := startFake(t, newHistory())
	member.refuse = status.Error(codes.PermissionDenied, "etcdserver: permission denied")
	var logged strings.Builder
	p := New(Options{Refresh: time.Hour, DialTimeout: time.Minute, Registration: Registration{Prefix: "proxies", Address: "here:1", TTL: time.Minute}},
		Dependencies{Finder: Fixed(member.address), Log: slog.New(slog.NewTextHandler(&logged, nil)), Metrics: NewMetrics(prometheus.NewRegistry())})
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { _ = p.Run(ctx) })
	testkit.Eventually(t, "it has tried twice", func() bool { return counted(member, func() int { return member.revoked }) >= 2 })
	cancel()
	running.Wait()
	if n := strings.Count(logged.String(), "failed to register this proxy"); n != 1 {
		t.Errorf("logged %d times:\n%s", n, logged.String())
	}
}
