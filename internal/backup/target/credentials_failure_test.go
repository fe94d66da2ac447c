package target

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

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
		"429":     rejecting(http.StatusTooManyRequests, "Slow", always),
		"timeout": neverResponding,
	} {
		t.Run(name, func(t *testing.T) {
			withEachRole(t, func(t *testing.T, s *store, at *bucket, first string) {
				s.follow(times(maxAttempts-1, first, failure), issuer(s))
				testkit.Must(t, at.Remove(t.Context(), "a"))
			})
		})
	}
}

func TestDeniedCredentialRequestIsNotRetried(t *testing.T) {
	withEachRole(t, func(t *testing.T, s *store, at *bucket, _ string) {
		s.follow(rejecting(http.StatusForbidden, "AccessDenied", always))
		_, err := at.List(t.Context(), "")
		if asked := s.asked(); err == nil || errors.Is(err, ErrUnavailable) || len(asked) != 1 {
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
		if asked := s.asked(); len(asked) != maxAttempts {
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
	})
}

func TestSTSThrottlingIsRetriedAndTheTokenIsNotQuoted(t *testing.T) {
	withStore(t, func(t *testing.T, s *store) {
		offerAll(t)
		writeShared(t, "AWS_WEB_IDENTITY_TOKEN_FILE", "hush")
		s.follow(func(w http.ResponseWriter, r *http.Request, _ http.HandlerFunc) {
			token := r.FormValue("WebIdentityToken")
			w.WriteHeader(http.StatusBadRequest)
			fmt.Fprintf(w, "<Error><Code>Throttling</Code><Message>too often: %s</Message></Error>", token)
		})
		_, err := s.bucketAt("s3://backups?region=test&endpoint=http://store.test&credentials=web-identity").List(t.Context(), "")
		if text := fmt.Sprint(err); !strings.Contains(text, "Throttling: too often") || strings.Contains(text, "hush") || len(s.asked()) != maxAttempts {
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
		const url = "s3://backups/p?region=test&endpoint=http://store.test&credentials=" + instanceRole
		offerAll(t)
		t.Setenv("AWS_METADATA_SERVICE_TIMEOUT", "20")
		t.Setenv("AWS_METADATA_SERVICE_NUM_ATTEMPTS", "2")
		s.follow(neverResponding)
		began := time.Now()
		_, err := s.bucketAt(url).List(t.Context(), "")
		if took := time.Since(began); err == nil || took != 40*time.Second+retryDelay {
			t.Errorf("%v after %v", err, took)
		}
		t.Setenv("AWS_METADATA_SERVICE_TIMEOUT", "soon")
		if _, err := s.bucketAt(url).List(t.Context(), ""); err == nil || !strings.Contains(err.Error(), "AWS_METADATA_SERVICE_TIMEOUT") {
			t.Errorf("got %v", err)
		}
	})
}
