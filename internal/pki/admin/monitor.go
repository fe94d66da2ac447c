package admin

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/base/clock"
	"kvd/internal/pki"
	"kvd/internal/systemd"
)

// Monitor logs a warning for each CA problem that needs an operator. It checks immediately and then
// once a day, until ctx is canceled.
func (s *Server) Monitor(ctx context.Context) error {
	for range clock.NowAndEvery(ctx, pki.ExpiryWarningInterval) {
		s.warn(ctx, time.Now(), len(s.Cluster.Known().Members()))
	}
	return nil
}

// minMembersToShare is the smallest cluster that survives the loss of a host, and so benefits from
// several signers.
const minMembersToShare = 3

func (s *Server) warn(ctx context.Context, now time.Time, members int) {
	log := s.Logger
	if err := s.Keyring.Locked(); err != nil {
		log.Warn("this member cannot unseal the CA keys; it continues to serve but cannot issue certificates", "error", err)
	}
	for _, u := range earliest(s.InUse()) {
		if u.NotAfter.Sub(now) < pki.ExpiryWarningPeriod(u.NotAfter.Sub(u.NotBefore)) {
			log.LogAttrs(ctx, slog.LevelWarn, "a client uses a certificate that expires soon; renew the certificate if necessary, and restart the application",
				systemd.Message(systemd.MessageExpires), slog.String("user", u.User), slog.String("remote-addr", u.Address), slog.Time("not-after", u.NotAfter))
		}
	}
	a := s.Keyring.CA()
	if a == nil {
		return
	}
	if a.Policy().Signers == "" && members >= minMembersToShare {
		log.Warn("only this host has the CA keys, so certificates cannot be renewed if it is lost; " +
			`run "kvctl cluster authority --signers=several" to replicate the keys, or use --signers=one to keep them only here`)
	}
	if from := a.NotBefore(); now.Before(from) {
		log.Warn(`the CA certificate is not valid yet, so TLS connections will fail; if this host's clock is correct, run "kvctl cluster rotate"`, "not-before", from)
	}
	expiries, err := a.Expiries()
	if err != nil {
		log.Warn("failed to check when client certificates expire", "error", err)
	}
	for _, e := range expiries {
		if left := e.At.Sub(now); left < pki.ExpiryWarningPeriod(e.Validity) {
			log.LogAttrs(ctx, slog.LevelWarn, fmt.Sprintf("the certificate of user %s expires soon; renew it (kvctl client-certificate %[1]s), or revoke it if it is no longer needed", e.User),
				systemd.Message(systemd.MessageExpires), slog.Time("not-after", e.At), slog.Int("days-left", int(left/(24*time.Hour))))
		}
	}
}

// maxClientsNamed limits the log lines and metric series that clients can cause.
const maxClientsNamed = 10

// earliest returns the first use of each user and address, up to maxClientsNamed.
func earliest(uses []pki.Use) (first []pki.Use) {
	for _, u := range uses {
		sameClient := func(other pki.Use) bool { return other.User == u.User && other.Address == u.Address }
		if len(first) < maxClientsNamed && !slices.ContainsFunc(first, sameClient) {
			first = append(first, u)
		}
	}
	return first
}

// collector exports whether this member is a signer, and which client certificates expire next.
type collector struct {
	keyring                         *pki.Keyring
	inUse                           func() []pki.Use
	uses, useExpiry, signer, expiry *prometheus.Desc
}

// NewCollector returns the collector of the CA's metrics. inUse is pki.Host.InUse.
func NewCollector(keyring *pki.Keyring, inUse func() []pki.Use) prometheus.Collector {
	return collector{
		keyring, inUse,
		prometheus.NewDesc("kvd_authority_client_certificates_in_use",
			"Client certificates in use on this member, counted once for each client address.", nil, nil),
		prometheus.NewDesc("kvd_authority_client_certificate_in_use_expiry_timestamp_seconds",
			"Unix time at which a client certificate in use on this member expires, for the ten clients with the earliest expiry.", []string{"user", "address"}, nil),
		prometheus.NewDesc("kvd_authority_signer", "Whether this member has the CA keys and can issue certificates (1) or not (0).", nil, nil),
		prometheus.NewDesc("kvd_authority_client_certificate_expiry_timestamp_seconds",
			"Unix time of the earliest expiry among the client certificates that have not been replaced or revoked.", []string{"user"}, nil),
	}
}

// Describe implements prometheus.Collector.
func (m collector) Describe(to chan<- *prometheus.Desc) {
	to <- m.uses
	to <- m.useExpiry
	to <- m.signer
	to <- m.expiry
}

// Collect implements prometheus.Collector.
func (m collector) Collect(to chan<- prometheus.Metric) {
	uses := m.inUse()
	to <- prometheus.MustNewConstMetric(m.uses, prometheus.GaugeValue, float64(len(uses)))
	for _, u := range earliest(uses) {
		to <- prometheus.MustNewConstMetric(m.useExpiry, prometheus.GaugeValue, float64(u.NotAfter.Unix()), u.User, u.Address)
	}
	a := m.keyring.CA()
	isSigner := 0.0
	if a != nil {
		isSigner = 1
	}
	to <- prometheus.MustNewConstMetric(m.signer, prometheus.GaugeValue, isSigner)
	if a == nil {
		return
	}
	if expiries, err := a.Expiries(); err == nil && len(expiries) > 0 { // Monitor logs the error.
		to <- prometheus.MustNewConstMetric(m.expiry, prometheus.GaugeValue, float64(expiries[0].At.Unix()), expiries[0].User)
	}
}
