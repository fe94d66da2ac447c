package ui

import (
	"io/fs"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
)

func TestCrossSiteRequestsAreRejected(t *testing.T) {
	const asJSON = "Content-Type: application/json"
	handler := guard(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}), []string{"*", "kvd.example"})
	for _, c := range []struct {
		method, url string
		headers     []string
		want        int
	}{
		{"GET", "http://127.0.0.1:1/", nil, 200},
		{"GET", "http://[::1]:1/", nil, 200},
		{"GET", "http://localhost:1/", nil, 200},
		{"GET", "http://kvd.example/", nil, 200},
		{"GET", "https://any.example/", nil, 200},
		{"GET", "http://rebound.example:1/", nil, 421},
		{"POST", "http://127.0.0.1.rebound.example:1/api/keys", []string{asJSON, "Sec-Fetch-Site: same-origin"}, 421},
		{"POST", "http://localhost:1/api/keys", []string{asJSON, "Sec-Fetch-Site: same-origin"}, 200},
		{"POST", "http://localhost:1/api/keys", []string{asJSON, "Sec-Fetch-Site: same-site"}, 403},
		{"POST", "http://localhost:1/api/keys", []string{asJSON, "Origin: http://localhost:2"}, 403},
		{"POST", "https://kvd.example/api/keys", []string{asJSON, "Origin: null"}, 403},
		{"POST", "https://kvd.example/api/keys", []string{"Content-Type: text/plain"}, 403},
	} {
		r, w := httptest.NewRequest(c.method, c.url, nil), httptest.NewRecorder()
		for _, header := range c.headers {
			name, value, _ := strings.Cut(header, ": ")
			r.Header.Set(name, value)
		}
		handler.ServeHTTP(w, r)
		if w.Code != c.want || w.Header().Get("Content-Security-Policy") == "" || w.Header().Get("Access-Control-Allow-Origin") != "" {
			t.Errorf("%s %s %q: %d %v, want %d", c.method, c.url, c.headers, w.Code, w.Header(), c.want)
		}
	}
}

func TestStaticFilesStayWithinTheirSizeLimit(t *testing.T) {
	table, err := os.ReadFile("../client/browse/kubernetes.txt")
	if err != nil {
		t.Fatal(err)
	}
	total := len(table)
	files, _ := fs.Glob(static, "static/*")
	for _, file := range files {
		text, _ := static.ReadFile(file)
		total += len(text)
	}
	if t.Logf("%d files and the table have %d bytes", len(files), total); total > 180_000 {
		t.Error("the limit is 180 kB")
	}
}
