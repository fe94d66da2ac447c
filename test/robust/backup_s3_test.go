package robust

import (
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"kvd/test/oracle"
)

// bucket is a bucket of a server with S3's API that checks signatures. All requests pass a
// front that can misbehave.
type bucket struct {
	directory string   // where the server keeps its objects
	variables []string // by which kvd finds the server. They always name it: nothing else may be asked
	mishap    atomic.Pointer[mishap]
}

// mishap is what happens to a request: it answers itself and returns true, or lets the server
// answer.
type mishap func(answer http.ResponseWriter, r *http.Request, server http.Handler) bool

// misbehave lets all requests from now on meet a mishap; nil ends that.
func (b *bucket) misbehave(f mishap) {
	if f == nil {
		b.mishap.Store(nil)
		return
	}
	b.mishap.Store(&f)
}

// startS3 runs the server, with the bucket "backups".
func startS3(t *testing.T) *bucket {
	t.Helper()
	address, home := oracle.FreeAddress(t), t.TempDir()
	b := &bucket{directory: filepath.Join(home, "objects", "backups")}
	for _, dir := range []string{b.directory, filepath.Join(home, "about")} {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			t.Fatal(err)
		}
	}
	var log strings.Builder
	server := exec.Command(oracle.S3(t).Path, "--access", "key", "--secret", "secret", "--region", "test", "--port", address,
		"posix", "--sidecar", filepath.Join(home, "about"), filepath.Join(home, "objects"))
	server.Env = oracle.Environment()
	server.Stdout, server.Stderr = &log, &log
	if err := server.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		server.Process.Kill() // it may have ended
		server.Wait()         // it was killed
		if t.Failed() {
			t.Logf("the S3 server wrote:\n%s", lastLines(log.String(), 20))
		}
	})
	until(t, "the S3 server listens", func() bool {
		c, err := net.Dial("tcp", address)
		if err == nil {
			c.Close()
		}
		return err == nil
	})
	front := b.front(t, address)
	b.variables = []string{
		"AWS_ENDPOINT_URL=" + front, "AWS_ENDPOINT_URL_S3=" + front,
		"AWS_ACCESS_KEY_ID=key", "AWS_SECRET_ACCESS_KEY=secret", "AWS_REGION=test",
	}
	return b
}

// front returns the URL of what stands before the server. The host that clients have signed
// stays in their requests.
func (b *bucket) front(t *testing.T, server string) string {
	t.Helper()
	pass := &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) {
			r.SetURL(&url.URL{Scheme: "http", Host: server})
			r.Out.Host = r.In.Host
		},
		ErrorHandler: func(answer http.ResponseWriter, _ *http.Request, _ error) { answer.WriteHeader(http.StatusBadGateway) },
	}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := &http.Server{Handler: http.HandlerFunc(func(answer http.ResponseWriter, r *http.Request) {
		if f := b.mishap.Load(); f == nil || !(*f)(answer, r, pass) {
			pass.ServeHTTP(answer, r)
		}
	})}
	go s.Serve(l) // it ends with the test
	t.Cleanup(func() { s.Close() })
	return "http://" + l.Addr().String()
}

// refusing answers every request with an error of S3's.
func refusing(status int, code string) mishap {
	return func(answer http.ResponseWriter, r *http.Request, _ http.Handler) bool {
		answer.Header().Set("Content-Type", "application/xml")
		answer.WriteHeader(status)
		if r.Method != http.MethodHead {
			answer.Write([]byte("<Error><Code>" + code + "</Code><Message>by the test</Message></Error>")) // the client may have gone
		}
		return true
	}
}

// slowly answers later than an impatient client would wait.
func slowly(_ http.ResponseWriter, r *http.Request, _ http.Handler) bool {
	select {
	case <-time.After(700 * time.Millisecond):
	case <-r.Context().Done():
	}
	return false
}

// losing does what a request wants, but the client never hears of it.
func losing(_ http.ResponseWriter, r *http.Request, server http.Handler) bool {
	if r.Method != http.MethodPut {
		return false
	}
	server.ServeHTTP(nowhere{http.Header{}}, r)
	panic(http.ErrAbortHandler)
}

// nowhere takes an answer that nobody reads.
type nowhere struct{ header http.Header }

func (n nowhere) Header() http.Header       { return n.header }
func (nowhere) Write(b []byte) (int, error) { return len(b), nil }
func (nowhere) WriteHeader(int)             {}

// breaking is an answer whose connection breaks after some bytes.
type breaking struct {
	http.ResponseWriter
	left   int
	breaks *atomic.Int64
}

func (b *breaking) Write(p []byte) (int, error) {
	if b.left -= len(p); b.left < 0 {
		b.breaks.Add(1)
		panic(http.ErrAbortHandler)
	}
	return b.ResponseWriter.Write(p)
}
