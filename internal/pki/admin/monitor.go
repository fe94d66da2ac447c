package admin

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/base/clock"
	"kvd/internal/base/shell"
	"kvd/internal/pki"
	"kvd/internal/pki/adminclient"
	"kvd/internal/pki/clientcert"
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
	current, past := splitUses(s.InUse(), now)
	for _, u := range slices.Concat(earliest(current), earliest(past)) {
		if u.NotAfter.Sub(now) < clientcert.ExpiryWarningPeriod(u.NotAfter.Sub(u.NotBefore)) {
			log.LogAttrs(ctx, slog.LevelWarn, "a client uses a certificate that expires soon; "+
				"renew the certificate if necessary, and restart the application",
				systemd.Message(systemd.MessageExpires), slog.String("user", u.User), slog.String("remote-addr", u.Address),
				slog.Time("not-after", u.NotAfter))
		}
	}
	ca := s.Keyring.CA()
	if ca == nil {
		return
	}
	if ca.Policy().Signers == "" && members >= minMembersToShare {
		log.Warn("only this host has the CA keys, so certificates cannot be renewed if it is lost; " +
			`run "kvctl cluster authority --signers=several" to replicate the keys, or use --signers=one to ` +
			`keep them only here`)
	}
	if from := ca.NotBefore(); now.Before(from) {
		log.Warn(`the CA certificate is not valid yet, so TLS connections will fail; if this host's clock is correct, `+
			`run "kvctl cluster rotate"`, "not-before", from)
	}
	expiries, err := ca.Expiries()
	if err != nil {
		log.Warn("failed to check when client certificates expire", "error", err)
	}
	for _, e := range expiries {
		var message string
		switch left := e.NotAfter.Sub(now); {
		case isOverdue(e, now):
			message = "the renewal of a certificate of user %s is overdue; check kvd-renew@.timer on the application's host"
		case left >= clientcert.ExpiryWarningPeriod(e.Lifetime()):
			continue
		case s.conditionOf(e, now) == clientcert.NoUser:
			message = "the certificate of user %s expires soon, and that user does not exist; renew it only if a client uses it"
		default:
			message = "the certificate of user %s expires soon; renew it (kvctl client-certificate %[1]s)"
		}
		log.LogAttrs(ctx, slog.LevelWarn, fmt.Sprintf(message, shell.Quote(e.User))+", or revoke it if it is no longer needed",
			systemd.Message(systemd.MessageExpires), slog.String("serial", string(e.Serial)),
			slog.Time("not-after", e.NotAfter), slog.Int("days-left", int(e.NotAfter.Sub(now)/(24*time.Hour))))
	}
}

func isOverdue(e pki.Expiry, now time.Time) bool {
	return e.Serial.IsRenewable() && now.After(e.OverdueAt())
}

// conditionOf returns why a certificate needs an operator's attention, or "" if it needs none.
func (s *Server) conditionOf(e pki.Expiry, now time.Time) clientcert.Condition {
	expiresSoon := !e.Serial.IsRenewable() && e.NotAfter.Sub(now) < clientcert.MaxExpiryWarningPeriod
	switch users := s.Users(); {
	case users.Enabled() && !users.Exists(e.User):
		return clientcert.NoUser
	case isOverdue(e, now):
		return clientcert.Overdue
	case expiresSoon && e.HasNewerKey:
		return clientcert.OtherKey
	case expiresSoon:
		return clientcert.Expiring
	case e.FromOldCA:
		return clientcert.OldCA
	}
	return ""
}

// maxClientsNamed limits the log lines and metric series that clients can cause.
const maxClientsNamed = 10

// splitUses separates the clients that may be gone, so that they cannot displace the connected ones.
func splitUses(uses []adminclient.Use, now time.Time) (current, past []adminclient.Use) {
	for _, u := range uses {
		if pki.IsCurrent(u, now) {
			current = append(current, u)
		} else {
			past = append(past, u)
		}
	}
	return current, past
}

// withoutTimely removes the renewable certificates that expire soon only because their lifetime is short. Doctor and the
// alerts would report them, and they would displace those that need attention.
func withoutTimely(uses []adminclient.Use, now time.Time) []adminclient.Use {
	return slices.DeleteFunc(uses, func(u adminclient.Use) bool {
		period := clientcert.Period{Issued: u.NotBefore.Add(clientcert.Backdating), NotAfter: u.NotAfter}
		expiresSoon := u.NotAfter.Sub(now) < clientcert.MaxExpiryWarningPeriod
		return expiresSoon && clientcert.Serial(u.Serial).IsRenewable() && now.Before(period.ReplacedAt())
	})
}

// earliest returns the first use of each user and address, up to maxClientsNamed.
func earliest(uses []adminclient.Use) (first []adminclient.Use) {
	for _, u := range uses {
		sameClient := func(other adminclient.Use) bool { return other.User == u.User && other.Address == u.Address }
		if len(first) < maxClientsNamed && !slices.ContainsFunc(first, sameClient) {
			first = append(first, u)
		}
	}
	return first
}

// collector exports whether this member is a signer, and which client certificates expire next.
type collector struct {
	server                          *Server
	uses, useExpiry, signer, expiry *prometheus.Desc
	pastExpiry, idle, attention     *prometheus.Desc
	rotation, parent                *prometheus.Desc
}

// NewCollector returns the collector of the CA's metrics.
func NewCollector(s *Server) prometheus.Collector {
	return collector{
		server: s,
		attention: prometheus.NewDesc("kvd_authority_client_certificate_attention_expiry_timestamp_seconds",
			"Unix time at which an issued client certificate expires, for up to 100 that need attention. The condition is expiring, "+
				"other-key (expiring, and replaced only for another key), overdue (not renewed), no-user or old-ca.",
			[]string{"user", "serial", "condition"}, nil),
		uses: prometheus.NewDesc("kvd_authority_client_certificates_in_use",
			"Client certificates in use on this member, counted once for each client address.", nil, nil),
		useExpiry: prometheus.NewDesc("kvd_authority_client_certificate_in_use_expiry_timestamp_seconds",
			"Unix time at which a client certificate in use on this member expires, for the ten clients with "+
				"the earliest expiry, except short-lived certificates that are renewed on time.", []string{"user", "address"}, nil),
		signer: prometheus.NewDesc("kvd_authority_signer",
			"Whether this member has the CA keys and can issue certificates (1) or not (0).", nil, nil),
		expiry: prometheus.NewDesc("kvd_authority_client_certificate_expiry_timestamp_seconds",
			"Unix time of the earliest expiry among the users' newest client certificates, except those that are renewed on time.",
			[]string{"user"}, nil),
		pastExpiry: prometheus.NewDesc("kvd_authority_client_certificate_idle_expiry_timestamp_seconds",
			"Unix time at which a client certificate expires that was presented within an hour but is no longer in use, "+
				"for the ten clients with the earliest expiry.", []string{"user", "address"}, nil),
		idle: prometheus.NewDesc("kvd_authority_client_certificate_idle_seconds",
			"Time since the last connection with a certificate that is no longer in use, for the ten clients with the earliest expiry.",
			[]string{"user", "address"}, nil),
		rotation: prometheus.NewDesc("kvd_authority_rotation_start_timestamp_seconds",
			"Unix time at which the CA rotation in progress began. Only signers export it.", nil, nil),
		parent: prometheus.NewDesc("kvd_authority_parent_expiry_timestamp_seconds",
			"Unix time at which the chain from the built-in CA to its parent CA expires. Only signers export it.", nil, nil),
	}
}

// Describe implements prometheus.Collector.
func (c collector) Describe(to chan<- *prometheus.Desc) {
	to <- c.uses
	to <- c.useExpiry
	to <- c.signer
	to <- c.expiry
	to <- c.pastExpiry
	to <- c.idle
	to <- c.attention
	to <- c.rotation
	to <- c.parent
}

// Collect implements prometheus.Collector.
func (c collector) Collect(to chan<- prometheus.Metric) {
	uses, past := splitUses(c.server.InUse(), time.Now())
	to <- prometheus.MustNewConstMetric(c.uses, prometheus.GaugeValue, float64(len(uses)))
	for _, u := range earliest(withoutTimely(uses, time.Now())) {
		to <- prometheus.MustNewConstMetric(c.useExpiry, prometheus.GaugeValue, float64(u.NotAfter.Unix()), u.User, u.Address)
	}
	for _, u := range earliest(withoutTimely(past, time.Now())) {
		to <- prometheus.MustNewConstMetric(c.pastExpiry, prometheus.GaugeValue, float64(u.NotAfter.Unix()), u.User, u.Address)
		to <- prometheus.MustNewConstMetric(c.idle, prometheus.GaugeValue, u.Idle.Seconds(), u.User, u.Address)
	}
	ca := c.server.Keyring.CA()
	isSigner := 0.0
	if ca != nil {
		isSigner = 1
	}
	to <- prometheus.MustNewConstMetric(c.signer, prometheus.GaugeValue, isSigner)
	if ca == nil {
		return
	}
	for desc, at := range map[*prometheus.Desc]time.Time{c.rotation: ca.RotationStart(), c.parent: ca.ParentExpiry()} {
		if !at.IsZero() {
			to <- prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, float64(at.Unix()))
		}
	}
	if expiries, err := ca.Expiries(); err == nil { // Monitor logs the error.
		c.collectIssued(to, expiries, time.Now())
	}
}

func (c collector) collectIssued(to chan<- prometheus.Metric, expiries []pki.Expiry, now time.Time) {
	first := slices.IndexFunc(expiries, func(e pki.Expiry) bool { return isOverdue(e, now) || !e.Serial.IsRenewable() && !e.HasNewerKey })
	if first >= 0 {
		to <- prometheus.MustNewConstMetric(c.expiry, prometheus.GaugeValue, float64(expiries[first].NotAfter.Unix()), expiries[first].User)
	}
	reported := 0
	for _, e := range expiries {
		if condition := c.server.conditionOf(e, now); condition != "" && reported < clientcert.MaxReported {
			reported++
			to <- prometheus.MustNewConstMetric(c.attention, prometheus.GaugeValue, float64(e.NotAfter.Unix()),
				e.User, string(e.Serial), string(condition))
		}
	}
}
