package robust

import (
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"os"
	"path/filepath"
	"sync/atomic"
	"testing"
	"time"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// bucket is a bucket of a server with S3's API that checks signatures. All requests pass a
// front that can misbehave.
type bucket struct {
	directory string   // where the server keeps its objects
	variables []string // by which kvd finds the server. They always name it: nothing else may be asked
	s3Fault   atomic.Pointer[s3Fault]
}

// s3Fault is what happens to a request: it answers itself and returns true, or lets the server
// answer.
type s3Fault func(answer http.ResponseWriter, r *http.Request, server http.Handler) bool

// inject lets all further requests meet a fault; nil ends that.
func (b *bucket) inject(f s3Fault) {
	if f == nil {
		b.s3Fault.Store(nil)
		return
	}
	b.s3Fault.Store(&f)
}

// startS3 runs the server, with the bucket "backups".
func startS3(t *testing.T) *bucket {
	t.Helper()
	address, home := testkit.FreeAddress(t), t.TempDir()
	b := &bucket{directory: filepath.Join(home, "objects", "backups")}
	for _, dir := range []string{b.directory, filepath.Join(home, "about")} {
		testkit.Must(t, os.MkdirAll(dir, 0o700))
	}
	oracle.Launch(t, oracle.S3(t), oracle.Options{Name: "S3", Proxy: oracle.ByFile, Args: []string{
		"--access", "key", "--secret", "secret", "--region", "test", "--port", address,
		"posix", "--sidecar", filepath.Join(home, "about"), filepath.Join(home, "objects"),
	}})
	testkit.Eventually(t, "the S3 server listens", func() bool { return listens(address) })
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
	s := httptest.NewServer(http.HandlerFunc(func(answer http.ResponseWriter, r *http.Request) {
		if f := b.s3Fault.Load(); f == nil || !(*f)(answer, r, pass) {
			pass.ServeHTTP(answer, r)
		}
	}))
	t.Cleanup(func() { s.Config.Close() }) // s.Close would wait for members that still send
	return s.URL
}

// respondWithError responds to every request with an S3 error.
func respondWithError(status int, code string) s3Fault {
	return func(answer http.ResponseWriter, r *http.Request, _ http.Handler) bool {
		answer.Header().Set("Content-Type", "application/xml")
		answer.WriteHeader(status)
		if r.Method != http.MethodHead {
			answer.Write([]byte("<Error><Code>" + code + "</Code><Message>by the test</Message></Error>")) // the client may have gone
		}
		return true
	}
}

// delayResponse responds later than a client with a short timeout would wait.
func delayResponse(_ http.ResponseWriter, r *http.Request, _ http.Handler) bool {
	select {
	case <-time.After(700 * time.Millisecond):
	case <-r.Context().Done():
	}
	return false
}

// dropResponse executes a request but drops the response.
func dropResponse(_ http.ResponseWriter, r *http.Request, server http.Handler) bool {
	if r.Method != http.MethodPut {
		return false
	}
	server.ServeHTTP(httptest.NewRecorder(), r)
	panic(http.ErrAbortHandler)
}

// breakingWriter writes a response whose connection breaks after some bytes.
type breakingWriter struct {
	http.ResponseWriter
	left   int
	breaks *atomic.Int64
}

func (b *breakingWriter) Write(p []byte) (int, error) {
	if b.left -= len(p); b.left < 0 {
		b.breaks.Add(1)
		panic(http.ErrAbortHandler)
	}
	return b.ResponseWriter.Write(p)
}
