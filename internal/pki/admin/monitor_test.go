package admin

import (
	"crypto"
	"fmt"
	"log/slog"
	"os"
	"regexp"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"kvd/internal/pki"
	"kvd/internal/pki/adminclient"
	"kvd/internal/pki/clientcert"
	"kvd/internal/storage/datadir"
	"kvd/internal/testkit"
)

func newFiles(t *testing.T) pki.Files {
	t.Helper()
	root := testkit.Value(os.OpenRoot(t.TempDir()))(t)
	t.Cleanup(func() { root.Close() })
	return pki.Files{Dir: datadir.Dir{Root: root}}
}

// allBut has every user except one.
type allBut string

func (allBut) Enabled() bool                   { return true }
func (missing allBut) Exists(name string) bool { return name != string(missing) }

// runMonitor opens the CA of a data directory, and returns the monitor's warnings and metrics.
func runMonitor(t *testing.T, files pki.Files, now time.Time, uses ...adminclient.Use) (warnings, metrics string) {
	t.Helper()
	var log strings.Builder
	logger := slog.New(slog.NewTextHandler(&log, nil))
	keyring := testkit.Value(pki.OpenKeyring(pki.Files{Dir: files.Dir}, logger))(t) // without the secret
	s := &Server{Keyring: keyring, Logger: logger, InUse: func() []adminclient.Use { return uses }}
	s.Users = func() Users { return allBut("deleted") }
	s.warn(t.Context(), now, minMembersToShare)
	registry := prometheus.NewPedanticRegistry()
	registry.MustRegister(NewCollector(s))
	families := testkit.Value(registry.Gather())(t)
	for _, f := range families {
		for _, metric := range f.GetMetric() {
			metrics += f.GetName()
			for _, label := range metric.GetLabel() {
				metrics += " " + label.GetValue()
			}
			metrics += fmt.Sprintf(" %.0f\n", metric.GetGauge().GetValue())
		}
	}
	return log.String(), metrics
}

func TestMonitorWarnsAboutExpiringClientCertificates(t *testing.T) {
	files := newFiles(t)
	testkit.Must(t, pki.Create(files, time.Now()))
	a := testkit.Value(pki.Open(files))(t)
	key, _, err := pki.NewKey()
	testkit.Must(t, err)
	made := testkit.Value(a.SignClient(key.Public(), "app", 365*24*time.Hour))(t)
	want := fmt.Sprintf("kvd_authority_client_certificate_expiry_timestamp_seconds app %d\nkvd_authority_client_certificates_in_use 0\nkvd_authority_signer 1\n", made.NotAfter.Unix())
	for left, warned := range map[time.Duration]bool{clientcert.MaxExpiryWarningPeriod + time.Hour: false, clientcert.MaxExpiryWarningPeriod - time.Hour: true} {
		warnings, metrics := runMonitor(t, files, made.NotAfter.Add(-left))
		if strings.Contains(warnings, "kvctl client-certificate app") != warned || metrics != want {
			t.Errorf("%v before expiry: %s\n%s", left, warnings, metrics)
		}
	}
}

func TestMemberServesWithoutUnsealingTheKeys(t *testing.T) {
	files := newFiles(t)
	files.Secret = []byte("32 bytes that would be random...")
	testkit.Must(t, pki.Create(files, time.Now()))
	if warnings, metrics := runMonitor(t, files, time.Now()); !strings.Contains(warnings, "cannot unseal the CA keys") || metrics != "kvd_authority_client_certificates_in_use 0\nkvd_authority_signer 0\n" {
		t.Errorf("%s\n%s", warnings, metrics)
	}
}

func TestMonitorWarnsAboutMissingSignerPolicy(t *testing.T) {
	files := newFiles(t)
	testkit.Must(t, pki.Create(files, time.Now()))
	text := testkit.Value(files.Read(pki.KeysFile))(t)
	testkit.Must(t, files.Write(pki.KeysFile, []byte(strings.Replace(string(text), `"signers": "several",`, "", 1))))
	if warnings, _ := runMonitor(t, files, time.Now()); !strings.Contains(warnings, "kvctl cluster authority --signers=several") {
		t.Errorf("the warnings are %s", warnings)
	}
}

func TestNonSignerReportsLimitedNumberOfExpiringClients(t *testing.T) {
	now := time.Now()
	var uses []adminclient.Use
	for i := range 100 { // Each address has two certificates.
		uses = append(uses, adminclient.Use{User: "app", Address: fmt.Sprint("10.0.0.", i/2), NotBefore: now.Add(-1000 * time.Hour), NotAfter: now.Add(time.Duration(i) * time.Hour)})
	}
	warnings, metrics := runMonitor(t, newFiles(t), now, uses...)
	testkit.Contains(t, metrics, fmt.Sprintf("in_use_expiry_timestamp_seconds 10.0.0.0 app %d\n", now.Unix()))
	testkit.Contains(t, warnings, "user=app remote-addr=10.0.0.0")
	if strings.Count(metrics, "in_use_expiry") != maxClientsNamed || strings.Count(warnings, "\n") != maxClientsNamed {
		t.Errorf("%s\n%s", warnings, metrics)
	}
}

func TestPastUsesNeitherCountAsInUseNorHideAConnectedClient(t *testing.T) {
	var uses []adminclient.Use
	for i := range maxClientsNamed {
		uses = append(uses, adminclient.Use{User: "app", Address: fmt.Sprint(i), Idle: 10 * time.Minute})
	}
	warnings, metrics := runMonitor(t, newFiles(t), time.Now(), append(uses, adminclient.Use{User: "app", Address: "connected"})...)
	testkit.Contains(t, metrics, "certificates_in_use 1\n", "in_use_expiry_timestamp_seconds connected", "idle_expiry_timestamp_seconds 0 app")
	testkit.Contains(t, warnings, "remote-addr=connected")
}

func TestRotationAndIdleClientAreExported(t *testing.T) {
	files := newFiles(t)
	testkit.Must(t, pki.Create(files, time.Now().Add(-24*time.Hour)))
	a := testkit.Value(pki.Open(files))(t)
	testkit.Value(a.Rotate())(t)
	if age := time.Since(a.RotationStart()); age.Abs() > time.Hour {
		t.Errorf("the rotation began %v ago", age)
	}
	_, metrics := runMonitor(t, files, time.Now(), adminclient.Use{User: "job", Address: "10.0.0.9", Idle: 4 * time.Minute})
	testkit.Contains(t, metrics, fmt.Sprint("rotation_start_timestamp_seconds ", a.RotationStart().Unix()), "idle_seconds 10.0.0.9 job 240")
}

func TestEveryCertificateThatNeedsAttentionIsNamed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const day = 24 * time.Hour
		files := newFiles(t)
		testkit.Must(t, pki.Create(files, time.Now()))
		a := testkit.Value(pki.Open(files))(t)
		issue := func(sign func(crypto.PublicKey, string, time.Duration) (*adminclient.ClientCertificate, error), user string, days time.Duration) {
			key, _, err := pki.NewKey()
			testkit.Must(t, err)
			testkit.Value(sign(key.Public(), user, days*day))(t)
		}
		issue(a.SignClient, "deleted", 251)
		issue(a.SignClient, "job", 252)
		issue(a.SignClient, "root", 253)
		issue(a.SignRenewableClient, "late", 365)
		time.Sleep(250 * day)
		issue(a.SignClient, "root", 365)
		issue(a.SignRenewableClient, "punctual", 2)
		warnings, metrics := runMonitor(t, files, time.Now())
		testkit.Contains(t, warnings, "that user does not exist", "client-certificate job", "client-certificate root", "user late is overdue")
		metrics = regexp.MustCompile(` [0-9a-f]{40}`).ReplaceAllString(metrics, "")
		testkit.Contains(t, metrics, "no-user deleted", "expiring job", "other-key root", "overdue late")
		if strings.Contains(warnings+metrics, "punctual") {
			t.Errorf("a certificate that is renewed on time is named:\n%s%s", warnings, metrics)
		}
	})
}

func TestAShortLivedCertificateInUseIsExportedOnlyIfItsRenewalIsLate(t *testing.T) {
	const day = 24 * time.Hour
	for _, c := range []struct {
		lifetime, left      time.Duration
		renewable, exported bool
	}{
		{7 * day, 7 * day, true, false},
		{day, 7 * time.Hour, true, false}, // an hour after the member has asked the client to reconnect
		{7 * day, day, true, true},
		{7 * day, 7 * day, false, true},
		{365 * day, 300 * day, true, true},
		{365 * day, 29 * day, true, true},
	} {
		for _, idle := range []time.Duration{0, 50 * time.Minute} {
			end := time.Now().Add(c.left)
			serial := clientcert.NewSerial(clientcert.IdentifyKey(nil), c.renewable)
			use := adminclient.Use{User: "app", Serial: string(serial), NotBefore: end.Add(-c.lifetime), NotAfter: end, Idle: idle}
			if _, metrics := runMonitor(t, newFiles(t), time.Now(), use); strings.Contains(metrics, "expiry") != c.exported {
				t.Errorf("%+v, idle for %v:\n%s", c, idle, metrics)
			}
		}
	}
}
