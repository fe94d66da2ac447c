package target

import (
	"crypto/fips140"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// The certificate is trusted only if the CA bundle is configured.
func TestCABundleMakesAPrivateCertificateTrusted(t *testing.T) {
	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, `<ListBucketResult><Name>backups</Name><Contents><Key>p/a</Key><Size>3</Size></Contents></ListBucketResult>`)
	}))
	server.Config.ErrorLog = log.New(io.Discard, "", 0) // One handshake is expected to fail.
	server.StartTLS()
	defer server.Close()
	bundle := filepath.Join(t.TempDir(), "ca.pem")
	testkit.Must(t, os.WriteFile(bundle, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}), 0o600))
	t.Setenv("AWS_ACCESS_KEY_ID", "key")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	url := "s3://backups/p?region=test&endpoint=" + server.URL

	testkit.SaveAsUTF16(t, bundle)
	t.Setenv("AWS_CA_BUNDLE", bundle)
	at := testkit.Value(Parse(url))(t)
	if got := names(t, at, ""); len(got) != 1 || got[0] != "a" {
		t.Errorf("%q", got)
	}
	t.Setenv("AWS_CA_BUNDLE", filepath.Join(t.TempDir(), "none"))
	at = testkit.Value(Parse(url))(t)
	if _, err := at.List(t.Context(), ""); err == nil || !strings.Contains(err.Error(), "AWS_CA_BUNDLE") {
		t.Errorf("%v, want the variable", err)
	}
	testkit.Must(t, os.Rename(bundle, os.Getenv("AWS_CA_BUNDLE")))
	if got := names(t, at, ""); len(got) != 1 {
		t.Errorf("once the bundle is there: %q", got)
	}
	t.Setenv("AWS_CA_BUNDLE", "")
	at = testkit.Value(Parse(url))(t)
	if _, err := at.List(t.Context(), ""); err == nil || !strings.Contains(err.Error(), "certificate") {
		t.Errorf("%v, want an untrusted certificate", err)
	}
}

// The credentials that a member started with are eventually revoked.
func TestRotatedCredentialsAreReloaded(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !strings.Contains(r.Header.Get("Authorization"), "Credential=new/") {
			w.WriteHeader(http.StatusForbidden)
			fmt.Fprint(w, `<Error><Code>InvalidAccessKeyId</Code></Error>`)
			return
		}
		fmt.Fprint(w, `<ListBucketResult><Name>backups</Name><Contents><Key>a</Key><Size>3</Size></Contents></ListBucketResult>`)
	}))
	defer server.Close()
	file := filepath.Join(t.TempDir(), "credentials")
	write := func(key string) {
		testkit.Must(t, os.WriteFile(file, []byte("[default]\naws_access_key_id = "+key+"\naws_secret_access_key = secret\n"), 0o600))
	}
	for _, name := range []string{"AWS_ACCESS_KEY_ID", "AWS_ACCESS_KEY", "AWS_SECRET_ACCESS_KEY", "AWS_SECRET_KEY"} {
		t.Setenv(name, "")
	}
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", file)
	write("old")
	at := testkit.Value(Parse("s3://backups?region=test&endpoint=" + server.URL))(t)
	if _, err := at.List(t.Context(), ""); err == nil || !strings.Contains(err.Error(), "access denied") {
		t.Errorf("with old ones: %v", err)
	}
	write("new")
	if got := names(t, at, ""); len(got) != 1 {
		t.Errorf("%q", got)
	}
}

func TestBucketWorksInFIPSOnlyMode(t *testing.T) {
	testkit.InFIPSOnlyMode(t, func() {
		withStore(t, func(t *testing.T, s *store) {
			s.follow(func(w http.ResponseWriter, r *http.Request, next http.HandlerFunc) {
				fips140.WithoutEnforcement(func() { next(w, r) }) // only for the server
			})
			at := s.bucket()
			testkit.Contains(t, fmt.Sprint(at.Remove(t.Context(), "a")), "too short for GODEBUG=fips140=only")
			s.secret = strings.Repeat("s", minFIPSSecretBytes)
			t.Setenv("AWS_SECRET_ACCESS_KEY", s.secret)
			for name, content := range map[string]string{"single": "x", "multipart": strings.Repeat("x", 2*testPartBytes+1)} {
				testkit.Must(t, at.Create(t.Context(), name, strings.NewReader(content), -1))
				object := testkit.Value(at.Open(t.Context(), name))(t)
				if got := testkit.Value(io.ReadAll(object))(t); string(got) != content {
					t.Errorf("%s has %d bytes", name, len(got))
				}
				object.Close()
				testkit.Must(t, at.Remove(t.Context(), name))
			}
		})
	})
}

func TestOnlyALastingFailureOfOneObjectMakesItUnreadable(t *testing.T) {
	one := func(r *http.Request) bool { return strings.HasSuffix(r.URL.Path, "/object") }
	for name, c := range map[string]struct {
		fault rule
		want  error
	}{
		"damaged on MinIO":      {rejecting(503, "SlowDownRead", one), ErrUnreadable},
		"damaged elsewhere":     {rejecting(500, "InternalError", one), ErrUnreadable},
		"denied":                {rejecting(403, "AccessDenied", one), ErrDenied},
		"throttled":             {rejecting(503, "SlowDown", one), ErrUnavailable},
		"MinIO is down":         {rejecting(503, "SlowDownRead", always), ErrUnavailable},
		"MinIO is briefly down": {times(48, http.MethodGet, rejecting(503, "SlowDownRead", always)), nil},
	} {
		withStore(t, func(t *testing.T, s *store) {
			b := s.bucket()
			for _, name := range []string{IdentityName, "object"} {
				testkit.Must(t, b.Create(t.Context(), name, strings.NewReader("x"), 1))
			}
			s.follow(c.fault)
			reports := 0
			r, err := b.Open(WithDelayReport(t.Context(), func(error) { reports++ }), "object")
			if err == nil {
				r.Close()
			}
			if waits := c.want == nil || errors.Is(c.want, ErrUnavailable); !errors.Is(err, c.want) || waits && reports != 1 {
				t.Errorf("%s: got %v after %d reports, want %v", name, err, reports, c.want)
			}
		})
	}
}
