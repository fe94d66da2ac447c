package daemon

import (
	"context"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/config"
	"kvd/internal/pki/clientcert"
	"kvd/internal/systemd"
	"kvd/internal/transport/listen"
)

// tlsFilesPoll is the interval between checks for changed TLS files.
const tlsFilesPoll = time.Second

// tlsFiles holds the TLS credentials of one side, and tracks the reloading of their files. A nil
// *tlsFiles represents a side without TLS.
type tlsFiles struct {
	*listen.Credentials
	side       string // client, peer or member
	selfSigned bool   // the member generated the certificate and key (auto TLS)
	// managedDir is the directory of the files that the built-in CA renews, or "" if there is none.
	managedDir string
	logger     *slog.Logger
	// presented maps the configured files to the ones that are presented. If it is nil, the
	// configured files are presented.
	presented  func(listen.Files) listen.Files
	mu         sync.Mutex   // serializes replacements
	configured listen.Files // the files in the current configuration; guarded by mu

	replaced, rejected atomic.Uint64
}

// newTLSFiles loads the files of one side. presented may be nil; see tlsFiles.
func newTLSFiles(
	side string, names listen.Files, presented func(listen.Files) listen.Files, policy listen.Policy, log *slog.Logger,
) (f *tlsFiles, err error) {
	f = &tlsFiles{side: side, logger: log, presented: presented, configured: names}
	if presented != nil {
		names = presented(names)
	}
	f.Credentials, err = listen.NewCredentials(names, policy)
	if err != nil {
		return nil, fmt.Errorf("%s TLS: %w", side, err)
	}
	return f, nil
}

// credentials returns the credentials for the side's ports, or nil if it does not use TLS.
func (f *tlsFiles) credentials() *listen.Credentials {
	if f == nil {
		return nil
	}
	return f.Credentials
}

// namesIn returns the files that a reload takes from a new configuration, or false if it loads none.
// A self-signed certificate and its key are kept.
func (f *tlsFiles) namesIn(c config.Certificates) (listen.Files, bool) {
	names := tlsFileNames(c)
	if f == nil || names == (listen.Files{}) && !f.selfSigned {
		return names, false
	}
	if f.selfSigned {
		f.mu.Lock()
		defer f.mu.Unlock()
		names.Cert = f.configured.Cert
		names.Key = f.configured.Key
	}
	return names, true
}

// reload loads the files named in a new configuration.
func (f *tlsFiles) reload(ctx context.Context, c config.Certificates) {
	names, ok := f.namesIn(c)
	if !ok {
		return
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	f.configured = names
	f.replaceLocked(ctx) //nolint:errcheck // it is reported
}

// check returns the error that reload would report.
func (f *tlsFiles) check(c config.Certificates) error {
	names, ok := f.namesIn(c)
	if !ok {
		return nil
	}
	if f.presented != nil {
		names = f.presented(names)
	}
	if err := f.Check(names); err != nil {
		return fmt.Errorf("the previous %s TLS files remain in use: %w", f.side, err)
	}
	return nil
}

// renew loads the current content of the configured files.
func (f *tlsFiles) renew(ctx context.Context) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.replaceLocked(ctx)
}

func (f *tlsFiles) replaceLocked(ctx context.Context) error {
	names := f.configured
	if f.presented != nil {
		names = f.presented(names)
	}
	err := f.Replace(names)
	f.report(ctx, err)
	return err
}

// report logs and counts the result of a reload.
func (f *tlsFiles) report(ctx context.Context, err error) {
	if err != nil {
		f.rejected.Add(1)
		f.logger.LogAttrs(ctx, slog.LevelError, "failed to load the new "+f.side+" TLS files; the previous ones remain in use",
			systemd.Message(systemd.MessageFilesRejected), slog.Any("error", err))
		return
	}
	f.replaced.Add(1)
	attrs := []slog.Attr{systemd.Message(systemd.MessageFilesReplaced)}
	for _, e := range f.Expiries() {
		attrs = append(attrs, slog.String(e.What, e.File), slog.Time(e.What+" not-after", e.At))
	}
	// The manual tells scripts to wait for "files of peer TLS are in service".
	f.logger.LogAttrs(ctx, slog.LevelInfo, "the new files of "+f.side+" TLS are in service", attrs...)
	f.warn(ctx, time.Now())
}

// warn logs each file that expires soon or has expired.
func (f *tlsFiles) warn(ctx context.Context, now time.Time) {
	for _, e := range f.expiring(now) {
		level := slog.LevelWarn
		text := "expires soon"
		if e.At.Before(now) {
			level = slog.LevelError
			text = "has expired"
		}
		f.logger.LogAttrs(ctx, level, fmt.Sprintf("the %s of %s TLS %s; %s", e.What, f.side, text, f.remedy(e)),
			systemd.Message(systemd.MessageExpires), slog.String("file", e.File), slog.Time("not-after", e.At),
			slog.Int("days-left", days(e.At.Sub(now))))
	}
}

// remedy returns the advice for an expiring file.
func (f *tlsFiles) remedy(e listen.Expiry) string {
	switch {
	case f.selfSigned && e.What == "certificate":
		return "stop this member, remove the file and its key, and start the member to generate new ones"
	case f.managedDir == "" || filepath.Dir(e.File) != f.managedDir:
		return "renew it, and kvd loads the new file automatically"
	case e.What == "trusted CA":
		return "rotate the cluster's CA (kvctl cluster rotate)"
	}
	return "a host with the CA keys renews it, so check that one is running and can reach this member (kvctl cluster authority)"
}

// expiring returns the files that have expired or are within clientcert.ExpiryWarningPeriod of expiring. A
// certificate revocation list (CRL) is included only once its next update is overdue.
func (f *tlsFiles) expiring(now time.Time) []listen.Expiry {
	var soon []listen.Expiry
	for _, e := range f.Expiries() {
		ahead := clientcert.ExpiryWarningPeriod(e.Life)
		if e.What == "CRL" {
			ahead = 0
		}
		if e.At.Sub(now) < ahead {
			soon = append(soon, e)
		}
	}
	return soon
}

func days(d time.Duration) int { return int(d / (24 * time.Hour)) }

// statusNote returns the text that the status line shows about this side, or "" if there is no
// problem.
func (f *tlsFiles) statusNote(now time.Time) string {
	if f == nil {
		return ""
	}
	if f.LoadError() != nil {
		return fmt.Sprintf("; the new %s TLS files failed to load, see the logs", f.side)
	}
	soon := f.expiring(now)
	if len(soon) == 0 {
		return ""
	}
	first := slices.MinFunc(soon, func(a, b listen.Expiry) int { return a.At.Compare(b.At) })
	if first.At.Before(now) {
		return fmt.Sprintf("; the %s of %s TLS has EXPIRED", first.What, f.side)
	}
	return fmt.Sprintf("; the %s of %s TLS expires in %d days", first.What, f.side, days(first.At.Sub(now)))
}

// tlsMetrics exports the metrics of the sides that use TLS.
type tlsMetrics struct {
	sides                             []*tlsFiles
	expiry, reloads, invalid, failing *prometheus.Desc
}

func newTLSMetrics(sides []*tlsFiles) tlsMetrics {
	return tlsMetrics{
		sides,
		prometheus.NewDesc("kvd_tls_expiry_timestamp_seconds",
			"Unix time at which a TLS file in use expires.", []string{"side", "what"}, nil),
		prometheus.NewDesc("kvd_tls_reloads_total",
			"Reloads of the TLS files, by result: replaced or refused.", []string{"side", "result"}, nil),
		prometheus.NewDesc("kvd_tls_files_refused",
			"Whether the TLS files on disk are invalid, so that the previous ones remain in use (1), or not (0).", []string{"side"}, nil),
		prometheus.NewDesc("kvd_tls_client_failing_seconds",
			"How long a client's handshakes have been failing because of a certificate, until three minutes after the last failure.",
			[]string{"address", "reason"}, nil),
	}
}

// Describe implements prometheus.Collector.
func (t tlsMetrics) Describe(to chan<- *prometheus.Desc) {
	to <- t.expiry
	to <- t.reloads
	to <- t.invalid
	to <- t.failing
}

// Collect implements prometheus.Collector.
func (t tlsMetrics) Collect(to chan<- prometheus.Metric) {
	for _, s := range t.sides {
		for _, e := range s.Expiries() {
			to <- prometheus.MustNewConstMetric(t.expiry, prometheus.GaugeValue, float64(e.At.Unix()), s.side, e.What)
		}
		to <- prometheus.MustNewConstMetric(t.reloads, prometheus.CounterValue, float64(s.replaced.Load()), s.side, "replaced")
		to <- prometheus.MustNewConstMetric(t.reloads, prometheus.CounterValue, float64(s.rejected.Load()), s.side, "refused")
		to <- prometheus.MustNewConstMetric(t.invalid, prometheus.GaugeValue, boolToFloat(s.LoadError() != nil), s.side)
		if s.side != "client" {
			continue
		}
		for _, c := range s.FailingClients() {
			to <- prometheus.MustNewConstMetric(t.failing, prometheus.GaugeValue, c.Last.Sub(c.First).Seconds(), c.Client, c.Reason)
		}
	}
}
