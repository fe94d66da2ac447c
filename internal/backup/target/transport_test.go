package target

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// ignoreRange is a rule that ignores the Range header and always returns all of noise(1000).
func ignoreRange(w http.ResponseWriter, _ *http.Request, _ http.HandlerFunc) {
	w.Header().Set("Content-Length", "1000")
	w.Header().Set("ETag", `"same"`)
	w.Header().Set("Last-Modified", time.Now().UTC().Format(http.TimeFormat))
	w.Write(noise(1000))
}

// silent is a rule that reads a request and never responds.
func silent(_ http.ResponseWriter, r *http.Request, _ http.HandlerFunc) {
	io.Copy(io.Discard, r.Body)
	<-r.Context().Done()
}

func TestDownloadResumesAtTheInterruptedOffset(t *testing.T) {
	for _, stall := range []bool{false, true} {
		withStore(t, func(t *testing.T, s *store) {
			s.objects["p/a"] = noise(1000)
			s.follow(interruptAfter(150, stall)) // more interruptions than the limit on consecutive failures
			has(t, s.bucket(), "a", noise(1000))
			if asked := s.asked(); len(asked) != 7 || asked[6] != "GET store.test/backups/p/a bytes=900-999" {
				t.Errorf("%q", asked)
			}
		})
	}
}

func TestDownloadSurvivesTransientFailures(t *testing.T) {
	for name, rules := range map[string][]rule{
		"an outage":               {times(1, http.MethodGet, interruptAfter(500, false)), onRangeRequests(times(5, http.MethodGet, rejecting(http.StatusBadGateway, "Down", always)))},
		"an answer that is lost":  {times(1, http.MethodGet, silent)},
		"a server without ranges": {times(1, http.MethodGet, interruptAfter(500, false)), ignoreRange},
	} {
		t.Run(name, func(t *testing.T) {
			withStore(t, func(t *testing.T, s *store) {
				s.objects["p/a"] = noise(1000)
				s.follow(rules...)
				has(t, s.bucket(), "a", noise(1000))
			})
		})
	}
}

// onRangeRequests limits a rule to the requests for the rest of an object.
func onRangeRequests(limited rule) rule {
	return func(w http.ResponseWriter, r *http.Request, next http.HandlerFunc) {
		if r.Header.Get("Range") == "" {
			next(w, r)
			return
		}
		limited(w, r, next)
	}
}

func TestPersistentConnectionFailureIsNotDamage(t *testing.T) {
	for name, rest := range map[string]rule{"breaks": interruptAfter(0, false), "stalls": interruptAfter(0, true), "is silent": silent, "hangs up": dropResponse} {
		t.Run(name, func(t *testing.T) {
			withStore(t, func(t *testing.T, s *store) {
				s.objects["p/a"] = noise(1000)
				s.follow(onRangeRequests(rest), interruptAfter(500, false))
				began := time.Now()
				got, err := readAll(s.bucket().Open(t.Context(), "a"))
				if !errors.Is(err, ErrUnavailable) || errors.Is(err, io.ErrUnexpectedEOF) || errors.Is(err, io.EOF) || len(got) != 500 {
					t.Errorf("%d bytes, %v", len(got), err)
				}
				if took := time.Since(began); took > 4*responseTimeout {
					t.Errorf("it took %v", took)
				}
			})
		})
	}
}

func TestDownloadFailsIfTheObjectIsReplaced(t *testing.T) {
	withStore(t, func(t *testing.T, s *store) {
		s.objects["p/a"] = noise(1000)
		s.follow(interruptAfter(500, false))
		from, err := s.bucket().Open(t.Context(), "a")
		s.change(func() { s.objects["p/a"] = make([]byte, 1000) })
		if got, err := readAll(from, err); err == nil || len(got) != 500 {
			t.Errorf("%d bytes, %v", len(got), err)
		}
	})
}

func TestSlowReaderDoesNotCountAsAStall(t *testing.T) {
	withStore(t, func(t *testing.T, s *store) {
		s.objects["p/a"] = noise(100_000)
		from, err := s.bucket().Open(t.Context(), "a")
		testkit.Must(t, err)
		_, err = from.Read(make([]byte, 1))
		time.Sleep(time.Hour)
		rest, err := readAll(from, err)
		if asked := s.asked(); err != nil || len(rest) != 99_999 || len(asked) != 1 {
			t.Errorf("%d bytes, %v by %q", len(rest), err, asked)
		}
	})
}

func TestStalledDownloadStopsWithItsContext(t *testing.T) {
	withStore(t, func(t *testing.T, s *store) {
		s.objects["p/a"] = noise(1000)
		s.follow(interruptAfter(500, true))
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		began := time.Now()
		if _, err := readAll(s.bucket().Open(ctx, "a")); !errors.Is(err, context.DeadlineExceeded) || time.Since(began) != time.Second {
			t.Errorf("%v after %v", err, time.Since(began))
		}
	})
}

// The test also checks that an interrupted page is requested again.
func TestListingHasNoTimeLimit(t *testing.T) {
	withStore(t, func(t *testing.T, s *store) {
		var want []string
		for i := range 100 {
			want = append(want, fmt.Sprintf("%03d", i))
			s.objects["p/"+want[i]] = nil
		}
		s.follow(times(1, http.MethodGet, interruptAfter(50, false)), times(2, http.MethodGet, interruptAfter(60, true)),
			func(w http.ResponseWriter, r *http.Request, next http.HandlerFunc) {
				time.Sleep(responseTimeout - time.Second)
				next(w, r)
			})
		began := time.Now()
		if got := names(t, s.bucket(), ""); !slices.Equal(got, want) || time.Since(began) < 10*time.Minute {
			t.Errorf("%q after %v", got, time.Since(began))
		}
	})
}

func TestUploadContinuesWhileItMakesProgress(t *testing.T) {
	content := noise(4 << 20)
	for name, wait := range map[string]func(r *http.Request){
		"a line of 10 kB/s": func(r *http.Request) {
			var all bytes.Buffer
			for err := error(nil); err == nil; time.Sleep(time.Second) {
				_, err = io.CopyN(&all, r.Body, 10_000)
			}
			r.Body = io.NopCloser(&all)
		},
		"buffers in front of a line of 40 kB/s": func(r *http.Request) {
			all, _ := io.ReadAll(r.Body)
			time.Sleep(time.Duration(len(all)/40_000) * time.Second)
			r.Body = io.NopCloser(bytes.NewReader(all))
		},
	} {
		t.Run(name, func(t *testing.T) {
			withStore(t, func(t *testing.T, s *store) {
				s.follow(func(w http.ResponseWriter, r *http.Request, next http.HandlerFunc) {
					wait(r)
					next(w, r)
				})
				at := s.bucket()
				at.partBytes = partBytes
				testkit.Must(t, at.Create(t.Context(), "a", bytes.NewReader(content), int64(len(content))))
				if asked := s.asked(); len(asked) != 1 {
					t.Errorf("%q", asked)
				}
			})
		})
	}
}

func TestStalledUploadIsRetriedAndEventuallyFails(t *testing.T) {
	withStore(t, func(t *testing.T, s *store) {
		at := s.bucket()
		s.follow(times(1, http.MethodPut, silent))
		testkit.Must(t, at.Create(t.Context(), "a", stream(noise(1000)), 1000))
		has(t, at, "a", noise(1000))
		s.follow(silent)
		if err := at.Create(t.Context(), "b", stream(noise(1000)), 1000); !errors.Is(err, ErrUnavailable) {
			t.Errorf("%v", err)
		}
	})
}

func TestThrottledReadsContinueWhileTheyMakeProgress(t *testing.T) {
	withStore(t, func(t *testing.T, s *store) {
		want := []string{"a", "b", "c", "d", "e", "f", "g"}
		for _, name := range want {
			s.objects["p/"+name] = noise(1000)
		}
		served := time.Now()
		s.follow(rejecting(http.StatusServiceUnavailable, "SlowDown", func(*http.Request) (throttled bool) {
			s.change(func() {
				if throttled = time.Since(served) < 3*time.Minute; !throttled {
					served = time.Now()
				}
			})
			return throttled
		}))
		if got := names(t, s.bucket(), ""); !slices.Equal(got, want) {
			t.Errorf("%q", got)
		}
		has(t, s.bucket(), "a", noise(1000))
	})
}

func TestReadsContinueWithRenewedCredentials(t *testing.T) {
	withStore(t, func(t *testing.T, s *store) {
		file := filepath.Join(t.TempDir(), "credentials")
		t.Setenv("AWS_ACCESS_KEY_ID", "")
		t.Setenv("AWS_SECRET_ACCESS_KEY", "")
		t.Setenv("AWS_SHARED_CREDENTIALS_FILE", file)
		renew := func(key string) {
			s.change(func() { s.keys = key })
			testkit.Must(t, os.WriteFile(file, []byte("[default]\naws_access_key_id="+key+"\naws_secret_access_key=secret\n"), 0o600))
		}
		for i := range 7 {
			s.objects[fmt.Sprint("p/", i)] = noise(1000)
		}
		renew("first")
		at, visited := s.bucket(), ""
		err := at.Walk(t.Context(), "", "", func(o Object) error {
			visited += o.Name
			renew(o.Name)
			return nil
		})
		if err != nil || visited != "0123456" {
			t.Errorf("%s, %v", visited, err)
		}
		has(t, at, "0", noise(1000))
	})
}

func TestListingIsCompleteDespiteBadPages(t *testing.T) {
	page := func(text string) rule {
		return times(1, http.MethodGet, func(w http.ResponseWriter, _ *http.Request, _ http.HandlerFunc) { io.WriteString(w, text) })
	}
	for name, r := range map[string]rule{
		"an error with status 200": page("<Error><Code>InternalError</Code></Error>"),
		"malformed XML":            page("<ListBucketResult><Contents>"),
		"no start-after beside a token": rejecting(http.StatusBadRequest, "InvalidArgument", func(r *http.Request) bool {
			return r.URL.Query().Has("start-after") && r.URL.Query().Has("continuation-token")
		}),
	} {
		withStore(t, func(t *testing.T, s *store) {
			for i := range 9 {
				s.objects[fmt.Sprint("p/", i)] = noise(10)
			}
			s.follow(r)
			visited := ""
			err := s.bucket().Walk(t.Context(), "", "0", func(o Object) error { visited += o.Name; return nil })
			if err != nil || visited != "12345678" {
				t.Errorf("%s: %s, %v", name, visited, err)
			}
		})
	}
}
