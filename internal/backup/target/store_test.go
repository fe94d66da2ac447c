package target

import (
	"bytes"
	"context"
	"crypto/md5"
	"encoding/base64"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/minio/minio-go/v7/pkg/signer"

	"kvd/internal/testkit"
)

// store is a fake S3 server with the bucket "backups". Clients reach it through pipes under any
// host name, so no request leaves the process and tests can use synctest's clock.
type store struct {
	t           *testing.T
	connections chan net.Conn
	closed      chan struct{}

	mu       sync.Mutex
	rules    []rule
	region   string
	keys     string // the access key that it accepts
	secret   string // the secret of that key
	objects  map[string][]byte
	uploads  map[string]*upload
	requests []string // "METHOD HOST/PATH?QUERY RANGE"
}

type upload struct {
	key    string
	begun  time.Time
	pieces map[int][]byte
}

// rule simulates behavior that is specific to some object stores. It either handles a request or
// passes it to next.
type rule func(w http.ResponseWriter, r *http.Request, next http.HandlerFunc)

const (
	namesPerPage  = 3        // names per page of a listing
	testPartBytes = 64 << 10 // part size of a multipart upload
)

// withStore runs a test with a fake store, and with its credentials in the environment.
func withStore(t *testing.T, test func(t *testing.T, s *store)) {
	t.Helper()
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "AWS_") {
			t.Setenv(name, "")
		}
	}
	t.Setenv("HOME", t.TempDir())
	t.Setenv("AWS_ACCESS_KEY_ID", "key")
	t.Setenv("AWS_SECRET_ACCESS_KEY", "secret")
	synctest.Test(t, func(t *testing.T) {
		s := &store{
			t: t, connections: make(chan net.Conn), closed: make(chan struct{}),
			region: "test", keys: "key", secret: "secret", objects: map[string][]byte{}, uploads: map[string]*upload{},
		}
		server := &http.Server{Handler: s}
		go server.Serve(s)
		defer synctest.Wait()
		defer server.Close()
		test(t, s)
	})
}

func (s *store) Accept() (net.Conn, error) {
	select {
	case c := <-s.connections:
		return c, nil
	case <-s.closed:
		return nil, net.ErrClosed
	}
}

func (s *store) Close() error   { close(s.closed); return nil }
func (s *store) Addr() net.Addr { return &net.TCPAddr{} }

func (s *store) dial(context.Context, string, string) (net.Conn, error) {
	near, far := net.Pipe()
	select {
	case s.connections <- far:
		return near, nil
	case <-s.closed:
		return nil, net.ErrClosed
	}
}

// bucket returns a client for the prefix "p" at a server without TLS.
func (s *store) bucket() *bucket {
	return s.bucketAt("s3://backups/p?region=test&endpoint=http://store.test")
}

func (s *store) bucketAt(text string) *bucket {
	s.t.Helper()
	u := testkit.Value(parseURL(text))(s.t)
	b := testkit.Value(newBucket(u, &http.Transport{DialContext: s.dial, DialTLSContext: s.dial, DisableCompression: true}))(s.t)
	b.partBytes = testPartBytes
	return b
}

// follow replaces the rules. Requests pass through them in order.
func (s *store) follow(rules ...rule) { s.change(func() { s.rules = rules }) }

func (s *store) change(f func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	f()
}

// asked returns the requests received since its previous call.
func (s *store) asked() (all []string) {
	s.change(func() { all, s.requests = s.requests, nil })
	return all
}

func (s *store) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	next := s.serve
	if !s.signed(r) { // Check immediately, because the signer uses the current time.
		next = func(w http.ResponseWriter, r *http.Request) {
			reject(w, r, http.StatusForbidden, "SignatureDoesNotMatch")
		}
	}
	s.change(func() {
		s.requests = append(s.requests, strings.TrimSpace(r.Method+" "+r.Host+r.URL.RequestURI()+" "+r.Header.Get("Range")))
		for _, rule := range slices.Backward(s.rules) {
			inner := next
			next = func(w http.ResponseWriter, r *http.Request) { rule(w, r, inner) }
		}
	})
	next(w, r)
}

func reject(w http.ResponseWriter, r *http.Request, status int, code string) {
	io.Copy(io.Discard, r.Body) // A pipe has no buffer.
	w.WriteHeader(status)
	fmt.Fprintf(w, "<Error><Code>%s</Code><Message>%[1]s</Message></Error>", code)
}

// signed reports whether a request has a valid signature for the host that it was sent to.
func (s *store) signed(r *http.Request) (valid bool) {
	again := http.Request{Method: r.Method, Host: r.Host, URL: &url.URL{Host: r.Host, Path: r.URL.Path, RawQuery: r.URL.RawQuery}, Header: r.Header.Clone()}
	again.Header.Del("Content-Length")
	s.change(func() {
		region := s.region
		if r.URL.Query().Has("location") {
			region = defaultRegion
		}
		valid = signer.SignV4(again, s.keys, s.secret, "", region).Header.Get("Authorization") == r.Header.Get("Authorization")
	})
	return valid
}

func (s *store) serve(w http.ResponseWriter, r *http.Request) {
	body, err := io.ReadAll(r.Body)
	if err != nil {
		return
	}
	sum := md5.Sum(body)
	if given := r.Header.Get("Content-Md5"); given != "" && given != base64.StdEncoding.EncodeToString(sum[:]) {
		reject(w, r, http.StatusBadRequest, "BadDigest")
		return
	}
	key, query := strings.TrimPrefix(r.URL.Path, "/"), r.URL.Query()
	if !strings.HasPrefix(r.Host, "backups.") {
		key = strings.TrimPrefix(key, "backups/")
	}
	if key != "" && len(query) == 0 && (r.Method == http.MethodGet || r.Method == http.MethodHead) {
		s.serveObject(w, r, key)
		return
	}
	var response bytes.Buffer // It is sent without holding the lock, because the client may never read it.
	status := http.StatusOK
	s.change(func() { status = s.execute(&response, r, key, body) })
	w.Header().Set("ETag", fmt.Sprintf(`"%x"`, sum))
	w.Header().Set("Content-Length", strconv.Itoa(response.Len()))
	w.WriteHeader(status)
	w.Write(response.Bytes())
}

func (s *store) serveObject(w http.ResponseWriter, r *http.Request, key string) {
	var content []byte
	found := false
	s.change(func() { content, found = s.objects[key] })
	switch {
	case !found:
		reject(w, r, http.StatusNotFound, "NoSuchKey")
	case len(content) == 0 && r.Header.Get("Range") != "":
		reject(w, r, http.StatusRequestedRangeNotSatisfiable, "InvalidRange")
	default:
		w.Header().Set("ETag", fmt.Sprintf(`"%x"`, md5.Sum(content)))
		http.ServeContent(w, r, "", time.Now(), bytes.NewReader(content))
	}
}

func (s *store) execute(w io.Writer, r *http.Request, key string, body []byte) (status int) {
	query := r.URL.Query()
	_, exists := s.objects[key]
	switch {
	case query.Has("location"):
		fmt.Fprintf(w, "<LocationConstraint>%s</LocationConstraint>", s.region)
	case query.Has("uploads") || query.Has("uploadId"):
		return s.executeMultipart(w, r, key, body)
	case r.Method == http.MethodGet:
		s.list(w, query)
	case r.Method == http.MethodDelete:
		delete(s.objects, key)
		return http.StatusNoContent
	case exists && r.Header.Get("If-None-Match") == "*":
		return http.StatusPreconditionFailed
	default:
		s.objects[key] = body
	}
	return http.StatusOK
}

func (s *store) executeMultipart(w io.Writer, r *http.Request, key string, body []byte) (status int) {
	query := r.URL.Query()
	id := query.Get("uploadId")
	switch u := s.uploads[id]; {
	case r.Method == http.MethodGet: // one upload per page
		fmt.Fprint(w, "<ListMultipartUploadsResult>")
		for _, id := range slices.Sorted(maps.Keys(s.uploads)) {
			if u := s.uploads[id]; id > query.Get("upload-id-marker") && strings.HasPrefix(u.key, query.Get("prefix")) {
				fmt.Fprintf(w, "<Upload><Key>%s</Key><UploadId>%s</UploadId><Initiated>%s</Initiated></Upload><IsTruncated>true</IsTruncated>"+
					"<NextKeyMarker>%[1]s</NextKeyMarker><NextUploadIdMarker>%[2]s</NextUploadIdMarker>", u.key, id, u.begun.Format(time.RFC3339))
				break
			}
		}
		fmt.Fprint(w, "</ListMultipartUploadsResult>")
	case id == "":
		id = strconv.Itoa(len(s.requests))
		s.uploads[id] = &upload{key, time.Now(), map[int][]byte{}}
		fmt.Fprintf(w, "<InitiateMultipartUploadResult><UploadId>%s</UploadId></InitiateMultipartUploadResult>", id)
	case u == nil:
		fmt.Fprint(w, "<Error><Code>NoSuchUpload</Code></Error>")
		return http.StatusNotFound
	case r.Method == http.MethodPut:
		number, _ := strconv.Atoi(query.Get("partNumber"))
		u.pieces[number] = body
	case r.Method == http.MethodDelete:
		delete(s.uploads, id)
		return http.StatusNoContent
	default:
		s.objects[key] = nil
		for number := range bytes.Count(body, []byte("<PartNumber>")) {
			s.objects[key] = append(s.objects[key], u.pieces[number+1]...)
		}
		delete(s.uploads, id)
		fmt.Fprint(w, "<CompleteMultipartUploadResult><Bucket>backups</Bucket></CompleteMultipartUploadResult>")
	}
	return http.StatusOK
}

func (s *store) list(w io.Writer, query url.Values) {
	var names []string
	for _, key := range slices.Sorted(maps.Keys(s.objects)) {
		rest, below := strings.CutPrefix(key, query.Get("prefix"))
		if folder, _, deeper := strings.Cut(rest, "/"); deeper {
			rest = folder + "/"
		}
		if name := query.Get("prefix") + rest; below && key > query.Get("start-after") && name > query.Get("continuation-token") {
			names = append(names, name)
		}
	}
	fmt.Fprint(w, "<ListBucketResult>")
	if names = slices.Compact(names); len(names) > namesPerPage {
		names = names[:namesPerPage]
		fmt.Fprintf(w, "<IsTruncated>true</IsTruncated><NextContinuationToken>%s</NextContinuationToken>", names[namesPerPage-1])
	}
	for _, name := range names {
		if strings.HasSuffix(name, "/") {
			fmt.Fprintf(w, "<CommonPrefixes><Prefix>%s</Prefix></CommonPrefixes>", name)
		} else {
			fmt.Fprintf(w, "<Contents><Key>%s</Key><Size>%d</Size></Contents>", name, len(s.objects[name]))
		}
	}
	fmt.Fprint(w, "</ListBucketResult>")
}

// rejecting returns a rule that fails the selected requests with an error.
func rejecting(status int, code string, which func(*http.Request) bool) rule {
	return func(w http.ResponseWriter, r *http.Request, next http.HandlerFunc) {
		if which(r) {
			reject(w, r, status, code)
			return
		}
		next(w, r)
	}
}

func always(*http.Request) bool { return true }

// times limits a rule to the first n requests of a method.
func times(n int, method string, limited rule) rule {
	var mu sync.Mutex
	return func(w http.ResponseWriter, r *http.Request, next http.HandlerFunc) {
		mu.Lock()
		applies := r.Method == method && n > 0
		if applies {
			n--
		}
		mu.Unlock()
		if applies {
			limited(w, r, next)
		} else {
			next(w, r)
		}
	}
}

// interruptAfter returns a rule that interrupts a response after the given number of bytes. The connection
// then breaks, or stalls until the client disconnects.
func interruptAfter(after int, stall bool) rule {
	return func(w http.ResponseWriter, r *http.Request, next http.HandlerFunc) {
		cut := &interruptedResponse{ResponseWriter: w, left: after}
		if next(cut, r); cut.left >= 0 {
			return
		}
		http.NewResponseController(w).Flush()
		if stall {
			<-r.Context().Done()
		}
		panic(http.ErrAbortHandler)
	}
}

type interruptedResponse struct {
	http.ResponseWriter
	left int
}

func (c *interruptedResponse) Write(b []byte) (int, error) {
	c.ResponseWriter.Write(b[:max(0, min(len(b), c.left))])
	c.left -= len(b)
	return len(b), nil
}
