package target

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws/retry"

	"kvd/internal/testkit"
)

// withEachRole runs a test for each HTTP source of credentials. first is the method of the source's first request.
func withEachRole(t *testing.T, test func(t *testing.T, s *store, at *bucket, first string)) {
	t.Helper()
	for source, first := range map[string]string{webIdentity: http.MethodPost, instanceRole: http.MethodPut, containerRole: http.MethodGet} {
		t.Run(source, func(t *testing.T) {
			withStore(t, func(t *testing.T, s *store) {
				offerAll(t)
				test(t, s, s.bucketAt("s3://backups/p?region=test&endpoint=http://store.test&credentials="+source), first)
			})
		})
	}
}

// neverResponding is a rule that blocks a request until the client disconnects.
func neverResponding(_ http.ResponseWriter, r *http.Request, _ http.HandlerFunc) {
	io.Copy(io.Discard, r.Body)
	<-r.Context().Done()
}

func TestTransientCredentialFailureIsRetried(t *testing.T) {
	for name, failure := range map[string]rule{
		"503":     rejecting(http.StatusServiceUnavailable, "Down", always),
		"timeout": neverResponding,
	} {
		t.Run(name, func(t *testing.T) {
			withEachRole(t, func(t *testing.T, s *store, at *bucket, first string) {
				s.follow(times(retry.DefaultMaxAttempts-1, first, failure), issuer(s))
				testkit.Must(t, at.Remove(t.Context(), "a"))
			})
		})
	}
}

func TestDeniedCredentialRequestIsUnavailable(t *testing.T) {
	withEachRole(t, func(t *testing.T, s *store, at *bucket, _ string) {
		s.follow(rejecting(http.StatusForbidden, "AccessDenied", always))
		_, err := at.List(t.Context(), "")
		if asked := s.asked(); !errors.Is(err, ErrUnavailable) || len(asked) != 1 {
			t.Errorf("%v after %q", err, asked)
		}
	})
}

func TestConcurrentRequestsShareTheFailureOfAHangingSource(t *testing.T) {
	withEachRole(t, func(t *testing.T, s *store, at *bucket, _ string) {
		s.follow(neverResponding)
		var callers sync.WaitGroup
		for range 3 {
			callers.Go(func() {
				_, err := at.List(t.Context(), "")
				if text := fmt.Sprint(err); !errors.Is(err, ErrUnavailable) || !strings.Contains(text, "credentials="+at.keys.name) || strings.Contains(text, "/pod") {
					t.Errorf("%v, want ErrUnavailable with the source and without the path", err)
				}
			})
		}
		callers.Wait()
		if asked := s.asked(); len(asked) != retry.DefaultMaxAttempts {
			t.Errorf("requests: %q", asked)
		}
	})
}

func TestCancellationDoesNotWaitForASource(t *testing.T) {
	withEachRole(t, func(t *testing.T, s *store, at *bucket, _ string) {
		s.follow(neverResponding)
		began := time.Now()
		var cancels []func()
		for range 2 { // the first queries the source, and the second waits for the first
			ctx, cancel := context.WithCancel(t.Context())
			result := make(chan error)
			go func() { result <- at.Remove(ctx, "a") }()
			synctest.Wait()
			cancels = append(cancels, func() {
				cancel()
				if err := <-result; !errors.Is(err, context.Canceled) || time.Since(began) > 0 {
					t.Errorf("%v after %v", err, time.Since(began))
				}
			})
		}
		cancels[1]()
		cancels[0]()
		time.Sleep(renewalTimeout) // The abandoned renewal must end by itself before the bubble does.
	})
}

func TestSTSThrottlingIsRetriedAndTheTokenIsNotQuoted(t *testing.T) {
	withStore(t, func(t *testing.T, s *store) {
		offerAll(t)
		writeShared(t, "AWS_WEB_IDENTITY_TOKEN_FILE", "hush")
		s.follow(func(w http.ResponseWriter, r *http.Request, _ http.HandlerFunc) {
			token := r.FormValue("WebIdentityToken")
			w.WriteHeader(http.StatusBadRequest)
			fmt.Fprintf(w, "<ErrorResponse><Error><Code>Throttling</Code><Message>too often: %s</Message></Error></ErrorResponse>", token)
		})
		_, err := s.bucketAt("s3://backups?region=test&endpoint=http://store.test&credentials=web-identity").List(t.Context(), "")
		if text := fmt.Sprint(err); !errors.Is(err, ErrUnavailable) || !strings.Contains(text, "Throttling: too often") || strings.Contains(text, "hush") || len(s.asked()) != retry.DefaultMaxAttempts {
			t.Error(err)
		}
	})
}

func TestCredentialsAreRenewedDuringAnUpload(t *testing.T) {
	withEachRole(t, func(t *testing.T, s *store, at *bucket, _ string) {
		s.follow(issuer(s))
		content := io.MultiReader(strings.NewReader(strings.Repeat("x", testPartBytes)), slowEnd{}, strings.NewReader("x"))
		testkit.Must(t, at.Create(t.Context(), "a", content, -1))
		if s.keys != "temporary2" {
			t.Errorf("the upload ended with the key %s", s.keys)
		}
	})
}

// slowEnd is an empty reader that outlasts the issuer's credentials.
type slowEnd struct{}

func (slowEnd) Read([]byte) (int, error) {
	time.Sleep(2 * time.Hour)
	return 0, io.EOF
}

func TestMetadataServiceVariablesSetTimeoutAndAttempts(t *testing.T) {
	withStore(t, func(t *testing.T, s *store) {
		const address = "s3://backups/p?region=test&endpoint=http://store.test&credentials=" + instanceRole
		offerAll(t)
		t.Setenv("AWS_METADATA_SERVICE_TIMEOUT", "20")
		t.Setenv("AWS_METADATA_SERVICE_NUM_ATTEMPTS", "2")
		s.follow(neverResponding)
		began := time.Now()
		_, err := s.bucketAt(address).List(t.Context(), "")
		if took := time.Since(began); err == nil || took < 40*time.Second || took > 41*time.Second {
			t.Errorf("%v after %v", err, took)
		}
		t.Setenv("AWS_METADATA_SERVICE_TIMEOUT", "soon")
		if _, err := s.bucketAt(address).List(t.Context(), ""); err == nil || !strings.Contains(err.Error(), "AWS_METADATA_SERVICE_TIMEOUT") {
			t.Errorf("got %v", err)
		}
	})
}

func TestRenewalContinuesWhenTheCallerThatStartedItLeaves(t *testing.T) {
	withEachRole(t, func(t *testing.T, s *store, at *bucket, first string) {
		s.follow(times(1, first, neverResponding), issuer(s))
		ctx, cancel := context.WithCancel(t.Context())
		go at.Remove(ctx, "a")
		synctest.Wait()
		time.AfterFunc(time.Second, cancel)
		testkit.Must(t, at.Remove(t.Context(), "a"))
	})
}

func TestBadResponseOfASourceIsAnErrorWithoutSecrets(t *testing.T) {
	for name, c := range map[string]struct {
		status int
		body   string
	}{
		"redirect":  {http.StatusTemporaryRedirect, ""},
		"null":      {http.StatusOK, "null"},
		"truncated": {http.StatusOK, `{"SecretAccessKey":"hush`},
		"not found": {http.StatusNotFound, ""},
	} {
		t.Run(name, func(t *testing.T) {
			withEachRole(t, func(t *testing.T, s *store, at *bucket, _ string) {
				s.follow(func(w http.ResponseWriter, r *http.Request, _ http.HandlerFunc) {
					io.Copy(io.Discard, r.Body)
					w.Header().Set("Location", "http://other.test/")
					w.WriteHeader(c.status)
					fmt.Fprint(w, c.body)
				})
				err := at.Remove(t.Context(), "a")
				if !errors.Is(err, ErrUnavailable) || errors.Is(err, io.ErrUnexpectedEOF) {
					t.Errorf("%v, want only ErrUnavailable", err)
				}
				text := fmt.Sprint(err)
				// One request shows that neither the redirect nor IMDSv1 is tried.
				if asked := s.asked(); len(asked) != 1 || strings.Contains(text, "hush") || strings.Contains(text, "/pod") {
					t.Errorf("%s after %q", text, asked)
				}
			})
		})
	}
}

func TestOnlySTSIsReachedThroughAProxy(t *testing.T) {
	withEachRole(t, func(t *testing.T, s *store, at *bucket, _ string) {
		s.follow(issuer(s))
		proxied := false
		network := &http.Transport{DialContext: s.dial, Proxy: func(*http.Request) (*url.URL, error) {
			proxied = true
			return nil, nil
		}}
		testkit.Must(t, newProvider(at.keys.name, "http://store.test", network, network).refresh(t.Context()))
		if proxied != (at.keys.name == webIdentity) {
			t.Errorf("proxied: %v", proxied)
		}
	})
}

// The sources are only constructed, so nothing is resolved or dialed.
func TestContainerAgentNeedsTLSUnlessItIsLocal(t *testing.T) {
	for uri, want := range map[string]string{
		"http://127.0.0.2:8080/hush": "<nil>",
		"http://[::1]/hush":          "<nil>",
		"https://agent.test/hush":    "<nil>",
		"http://localhost/hush":      "<nil>",
		"http://agent.test/hush":     "uses https",
		"http://192.0.2.1/hush":      "uses https",
		"http://127.0.0.1/hush%":     "uses https",
	} {
		t.Setenv("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "")
		t.Setenv("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "")
		t.Setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", uri)
		_, _, err := containerSource(nil)
		if text := fmt.Sprint(err); !strings.Contains(text, want) || strings.Contains(text, "hush") {
			t.Errorf("%s: %v, want %s", uri, err, want)
		}
	}
}

func TestInstanceKeysOutlastAnOutageUntilTheyAreRejected(t *testing.T) {
	withStore(t, func(t *testing.T, s *store) {
		offerAll(t)
		at := s.bucketAt("s3://backups/p?region=test&endpoint=http://store.test&credentials=" + instanceRole)
		s.follow(issuer(s))
		testkit.Must(t, at.Remove(t.Context(), "a"))
		s.follow(rejecting(http.StatusInternalServerError, "Down", func(r *http.Request) bool { return r.Host == "instance.test" }))
		time.Sleep(3 * time.Hour)
		testkit.Must(t, at.Remove(t.Context(), "a"))
		s.change(func() { s.keys = "other" })
		if err := at.Remove(t.Context(), "a"); !errors.Is(err, ErrDenied) {
			t.Errorf("%v, want ErrDenied", err)
		}
		time.Sleep(15 * time.Minute)
		testkit.Contains(t, fmt.Sprint(at.Remove(t.Context(), "a")), "credentials=instance-role", "500")
	})
}

func TestDisabledMetadataServiceIsNotQueried(t *testing.T) {
	withStore(t, func(t *testing.T, s *store) {
		offerAll(t)
		t.Setenv("AWS_EC2_METADATA_DISABLED", "true")
		err := s.bucketAt("s3://backups/p?region=test&endpoint=http://store.test&credentials="+instanceRole).Remove(t.Context(), "a")
		if asked := s.asked(); !strings.Contains(fmt.Sprint(err), "AWS_EC2_METADATA_DISABLED") || len(asked) > 0 {
			t.Errorf("%v after %q", err, asked)
		}
	})
}

func TestWebIdentityNeedsNoRoleAndSendsTheSessionName(t *testing.T) {
	withStore(t, func(t *testing.T, s *store) {
		offerAll(t)
		t.Setenv("AWS_ROLE_ARN", "") // MinIO takes the policy from the token.
		t.Setenv("AWS_ROLE_SESSION_NAME", "backup")
		t.Setenv("AWS_ENDPOINT_URL_STS", "http://sts.test")
		s.follow(func(w http.ResponseWriter, r *http.Request, next http.HandlerFunc) {
			if r.Host == "sts.test" && r.FormValue("RoleSessionName") == "backup" && r.FormValue("RoleArn") == "" {
				r.Form.Set("RoleArn", "role")
			}
			next(w, r)
		}, issuer(s))
		testkit.Must(t, s.bucketAt("s3://backups/p?region=test&endpoint=http://store.test&credentials="+webIdentity).Remove(t.Context(), "a"))
	})
}

func TestMissingTokenFileIsAConfigurationError(t *testing.T) {
	for source, variable := range map[string]string{webIdentity: "AWS_WEB_IDENTITY_TOKEN_FILE", containerRole: "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"} {
		withStore(t, func(t *testing.T, s *store) {
			offerAll(t)
			t.Setenv(variable, t.TempDir()+"/missing")
			_, err := s.bucketAt("s3://backups?region=test&endpoint=http://store.test&credentials="+source).Open(t.Context(), "a")
			testkit.Contains(t, fmt.Sprint(err), variable)
			if asked := s.asked(); errors.Is(err, ErrUnavailable) || errors.Is(err, ErrNotFound) || errors.Is(err, fs.ErrNotExist) || len(asked) > 0 {
				t.Errorf("%s: %v after %q", source, err, asked)
			}
		})
	}
}
