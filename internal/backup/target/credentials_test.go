package target

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// issuer returns a rule with which the store also acts as every service that issues credentials.
// Each set of credentials is valid for an hour and replaces the previous set.
func issuer(s *store) rule {
	issued := 0
	issue := func(w http.ResponseWriter, format string) {
		key := ""
		s.change(func() {
			issued++
			key = fmt.Sprint("temporary", issued)
			s.keys = key
		})
		fmt.Fprintf(w, format, key, time.Now().Add(time.Hour).UTC().Format(time.RFC3339))
	}
	const asJSON = `{"Code":"Success","AccessKeyId":%q,"SecretAccessKey":"secret","Token":"session","Expiration":%q}`
	return func(w http.ResponseWriter, r *http.Request, next http.HandlerFunc) {
		known := r.Header.Get("X-aws-ec2-metadata-token") == "imds"
		switch path := r.URL.Path; {
		case r.Header.Get("X-Amz-Security-Token") == "session":
			next(w, r)
		case r.Method == http.MethodPost && r.FormValue("WebIdentityToken") == "token" && r.FormValue("RoleArn") == "role":
			issue(w, `<AssumeRoleWithWebIdentityResponse xmlns="https://sts.amazonaws.com/doc/2011-06-15/"><AssumeRoleWithWebIdentityResult><Credentials>`+
				`<AccessKeyId>%s</AccessKeyId><SecretAccessKey>secret</SecretAccessKey><SessionToken>session</SessionToken><Expiration>%s</Expiration>`+
				`</Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>`)
		case r.Method == http.MethodPut && path == "/latest/api/token":
			w.Header().Set("X-Aws-Ec2-Metadata-Token-Ttl-Seconds", "300")
			fmt.Fprint(w, "imds")
		case known && path == "/latest/meta-data/iam/security-credentials/":
			fmt.Fprintln(w, "role")
		case known && path == "/latest/meta-data/iam/security-credentials/role", path == "/pod" && r.Header.Get("Authorization") == "token":
			issue(w, asJSON)
		default:
			reject(w, r, http.StatusForbidden, "AccessDenied")
		}
	}
}

// offerAll sets the variables of every source of short-lived credentials.
func offerAll(t *testing.T) {
	t.Helper()
	token := filepath.Join(t.TempDir(), "token")
	testkit.Must(t, os.WriteFile(token, []byte("token\n"), 0o600))
	t.Setenv("AWS_WEB_IDENTITY_TOKEN_FILE", token)
	t.Setenv("AWS_ROLE_ARN", "role")
	t.Setenv("AWS_EC2_METADATA_SERVICE_ENDPOINT", "http://instance.test")
	t.Setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://127.0.0.1/pod")
	t.Setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token)
}

func TestShortLivedCredentialsComeFromTheNamedSourceAndAreRenewed(t *testing.T) {
	for query, first := range map[string]string{
		"credentials=web-identity":                              "POST sts.test.amazonaws.com/",
		"credentials=web-identity&endpoint=http://store.test":   "POST store.test/",
		"credentials=instance-role&endpoint=http://store.test":  "PUT instance.test/latest/api/token",
		"credentials=container-role&endpoint=http://store.test": "GET 127.0.0.1/pod",
	} {
		t.Run(query, func(t *testing.T) {
			withStore(t, func(t *testing.T, s *store) {
				offerAll(t)
				issuing := issuer(s)
				at := s.bucketAt("s3://backups/p?region=test&" + query)
				down := rejecting(http.StatusInternalServerError, "Down", func(r *http.Request) bool { return !r.URL.Query().Has("list-type") })
				for _, step := range []struct {
					after       time.Duration
					rule        rule
					asks, lists bool
				}{
					{0, issuing, true, true},
					{29 * time.Minute, issuing, false, true},
					{2 * time.Minute, issuing, true, true},
					{31 * time.Minute, down, true, true},                         // The cached credentials are still valid.
					{30 * time.Minute, down, true, at.keys.name == instanceRole}, // See TestInstanceKeysOutlastAnOutageUntilTheyAreRejected.
					{10 * time.Minute, issuing, true, true},
				} {
					time.Sleep(step.after)
					s.follow(step.rule)
					_, err := at.List(t.Context(), "")
					if asked := s.asked(); (err == nil) != step.lists || (asked[0] == first) != step.asks {
						t.Fatalf("after %v: %v by %q", step.after, err, asked)
					}
				}
			})
		})
	}
}

func TestUnnamedCredentialSourcesAreNotQueried(t *testing.T) {
	withStore(t, func(t *testing.T, s *store) {
		offerAll(t)
		t.Setenv("AWS_ACCESS_KEY_ID", "")
		s.follow(issuer(s))
		_, err := s.bucket().List(t.Context(), "")
		if asked := s.asked(); !strings.Contains(fmt.Sprint(err), "credentials=web-identity") || len(asked) > 0 {
			t.Errorf("%v by %q", err, asked)
		}
	})
}

func TestCredentialSourceHasNoFallback(t *testing.T) {
	for source, variable := range map[string]string{webIdentity: "AWS_WEB_IDENTITY_TOKEN_FILE", containerRole: "AWS_CONTAINER_CREDENTIALS_FULL_URI"} {
		withStore(t, func(t *testing.T, s *store) {
			offerAll(t)
			t.Setenv(variable, "")
			_, err := s.bucketAt("s3://backups?region=test&endpoint=http://store.test&credentials="+source).List(t.Context(), "")
			if asked := s.asked(); !strings.Contains(fmt.Sprint(err), variable) || len(asked) > 0 {
				t.Errorf("%s: %v by %q", source, err, asked)
			}
		})
	}
}

func TestCredentialsFileIsReadOnceItAppears(t *testing.T) {
	withStore(t, func(t *testing.T, s *store) {
		file := filepath.Join(t.TempDir(), "credentials")
		t.Setenv("AWS_ACCESS_KEY_ID", "")
		t.Setenv("AWS_SHARED_CREDENTIALS_FILE", file)
		s.objects["p/a"] = nil
		at := s.bucket()
		if _, err := at.Open(t.Context(), "a"); !strings.Contains(fmt.Sprint(err), file) || errors.Is(err, ErrNotFound) {
			t.Errorf("%v, want the file", err)
		}
		testkit.Must(t, os.WriteFile(file, []byte("[default]\nhush\n"), 0o600))
		if _, err := at.Open(t.Context(), "a"); !strings.Contains(fmt.Sprint(err), file) || strings.Contains(err.Error(), "hush") {
			t.Errorf("%v, want the file and nothing of it", err)
		}
		testkit.Must(t, os.WriteFile(file, []byte("[default]\naws_access_key_id = key\naws_secret_access_key = secret\n"), 0o600))
		if got := names(t, at, ""); !slices.Equal(got, []string{"a"}) {
			t.Errorf("%q", got)
		}
	})
}
