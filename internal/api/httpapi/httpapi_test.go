package httpapi

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc/test/bufconn"

	"kvd/internal/health"
	"kvd/internal/testkit"
)

// member is the fake member state that the handlers report.
type member struct {
	alarms                   []string
	leaderless, learner      bool
	serializable, linearized error
	symptoms                 health.Problems
}

func (m *member) gateway(o Options) *Server {
	r := prometheus.NewRegistry()
	return New(o, Member{
		Versions: func() Versions { return Versions{Server: "3.7.5", Cluster: "3.7.0", Storage: "3.7.0"} },
		Alarms:   func() []string { return m.alarms },
		Leader:   func() bool { return !m.leaderless },
		Learner:  func() bool { return m.learner },
		Symptoms: func() health.Problems { return m.symptoms },
		Read: func(ctx context.Context, serializable bool) error {
			if serializable {
				return m.serializable
			}
			if m.symptoms.Has(health.ApplyStalled) {
				<-ctx.Done()
				return ctx.Err()
			}
			return m.linearized
		},
		Vars: map[string]func() any{"raft.status": func() any { return map[string]int{"term": 3} }},
	}, Build{Version: "1.2.3"}, slog.New(slog.DiscardHandler), r, r)
}

// client returns the handler of a client port without the RPC services.
func (s *Server) client() http.Handler {
	return s.Client(nil)
}

func serveRequest(h http.Handler, method, target string, header ...string) *http.Response {
	r := httptest.NewRequest(method, target, nil)
	r.Host = "127.0.0.1:2379"
	for i := 0; i+1 < len(header); i += 2 {
		if header[i] == "Host" {
			r.Host = header[i+1]
		} else {
			r.Header.Set(header[i], header[i+1])
		}
	}
	w := httptest.NewRecorder()
	h.ServeHTTP(w, r)
	return w.Result()
}

func body(t *testing.T, r *http.Response) string {
	t.Helper()
	b := testkit.Value(io.ReadAll(r.Body))(t)
	return string(b)
}

func TestHealthReportsTheFirstProblem(t *testing.T) {
	failure := errors.New("etcdserver: request timed out")
	for _, c := range []struct {
		member member
		query  string
		code   int
		want   string
	}{
		{member{}, "", 200, `{"health":"true","reason":""}`},
		{member{alarms: []string{"NOSPACE"}}, "", 503, `{"health":"false","reason":"ALARM NOSPACE"}` + "\n"},
		{member{alarms: []string{"NOSPACE"}}, "?exclude=NOSPACE", 200, `{"health":"true","reason":""}`},
		{member{alarms: []string{"NOSPACE", "CORRUPT"}}, "?exclude=NOSPACE", 503, `{"health":"false","reason":"ALARM CORRUPT"}` + "\n"},
		{member{alarms: []string{"7"}}, "", 503, `{"health":"false","reason":"ALARM UNKNOWN"}` + "\n"},
		{member{leaderless: true, linearized: failure}, "", 503, `{"health":"false","reason":"RAFT NO LEADER"}` + "\n"},
		{member{leaderless: true, linearized: failure}, "?serializable=true", 200, `{"health":"true","reason":""}`},
		{member{linearized: failure}, "", 503, `{"health":"false","reason":"RANGE ERROR:etcdserver: request timed out"}` + "\n"},
	} {
		g := c.member.gateway(Options{})
		for _, h := range []http.Handler{g.client(), g.Metrics()} {
			r := serveRequest(h, "GET", "/health"+c.query)
			if got := body(t, r); r.StatusCode != c.code || got != c.want {
				t.Errorf("%+v%s: %d %q, want %d %q", c.member, c.query, r.StatusCode, got, c.code, c.want)
			}
		}
	}
}

func TestCheckMetricsStartAtZero(t *testing.T) {
	g := (&member{}).gateway(Options{})
	g.client()
	metrics := body(t, serveRequest(g.Metrics(), "GET", "/metrics"))
	for _, kind := range []string{`type="livez"`, `type="readyz"`} {
		for _, status := range []string{"success", "error"} {
			want := fmt.Sprintf(`etcd_server_healthchecks_total{name="serializable_read",status=%q,%s} 0`, status, kind)
			if !strings.Contains(metrics, want) {
				t.Errorf("%s is missing", want)
			}
		}
	}
}

func TestLivezAndReadyz(t *testing.T) {
	failure := errors.New("etcdserver: request timed out")
	for _, c := range []struct {
		member member
		target string
		code   int
		want   string
	}{
		{member{}, "/livez", 200, "ok\n"},
		{member{}, "/livez?verbose", 200, "[+]serializable_read ok\nok\n"},
		{member{}, "/readyz", 200, "ok\n"},
		{member{linearized: failure}, "/livez", 200, "ok\n"},
		{member{linearized: failure}, "/readyz?exclude=linearizable_read&exclude=unheard", 200, "ok\n"},
		{member{linearized: failure}, "/readyz/serializable_read", 200, "ok\n"},
		{member{linearized: failure}, "/readyz/linearizable_read?exclude=linearizable_read", 503, "[-]linearizable_read failed: etcdserver: request timed out\n\n"},
		{member{alarms: []string{"NOSPACE"}}, "/readyz", 200, "ok\n"},
		{
			member{alarms: []string{"CORRUPT"}, learner: true},
			"/readyz", 503,
			"[-]data_corruption failed: alarm activated: CORRUPT\n[+]serializable_read ok\n[+]linearizable_read ok\n[-]non_learner failed: not supported for learner\n\n",
		},
		{member{}, "/livez/linearizable_read", 404, "404 page not found\n"},
	} {
		r := serveRequest(c.member.gateway(Options{}).client(), "GET", c.target)
		if got := body(t, r); r.StatusCode != c.code || got != c.want {
			t.Errorf("%+v %s: %d %q, want %d %q", c.member, c.target, r.StatusCode, got, c.code, c.want)
		}
	}
}

func TestSymptomsFailReadinessButNotLiveness(t *testing.T) {
	for _, kind := range health.Codes() {
		check := map[health.Code]string{
			health.WALHung: "disk_hung", health.DatabaseHung: "disk_hung", health.WALOutlier: "disk_slow",
			health.ApplyStalled: "raft_progress", health.CommitStalled: "raft_progress", health.NotReceiving: "raft_progress",
		}[kind]
		synctest.Test(t, func(t *testing.T) {
			h := (&member{symptoms: health.Problems{{Code: kind, Text: "why"}}}).gateway(Options{}).client()
			expect := func(target string, code int, text string) {
				began := time.Now()
				r := serveRequest(h, "GET", target)
				if got := body(t, r); r.StatusCode != code || !strings.Contains(got, text) || time.Since(began) >= time.Second {
					t.Errorf("%s, %s: %d %q after %s, want %d %q", kind, target, r.StatusCode, got, time.Since(began), code, text)
				}
			}
			expect("/livez", 200, "ok")
			if check == "" {
				expect("/readyz?verbose", 200, "[+]non_learner ok\nok\n")
				expect("/readyz/disk_slow?verbose", 200, "[+]disk_slow ok")
				expect("/health", 200, "true")
				return
			}
			expect("/readyz", 503, "[-]"+check+" failed: why")
			expect("/readyz?exclude=linearizable_read&exclude="+check, 200, "ok")
			expect("/health?serializable=true&exclude="+check, 200, "true")
		})
	}
}

func TestHealthFailsOnlyForSymptomsOfAMemberThatDoesNotServe(t *testing.T) {
	expect := func(query string, reason health.Code, kinds ...health.Code) {
		t.Helper()
		var symptoms health.Problems
		for _, kind := range kinds {
			symptoms = append(symptoms, health.Problem{Code: kind, Text: "why"})
		}
		s := (&member{symptoms: symptoms}).gateway(Options{})
		s.member.Read = func(context.Context, bool) error { return nil }
		r := serveRequest(s.client(), "GET", "/health"+query)
		if got := body(t, r); (r.StatusCode == 200) != (reason == "") || !strings.Contains(got, string(reason)) {
			t.Errorf("%v, %q: %d %s, want the reason %q", kinds, query, r.StatusCode, got, reason)
		}
	}
	for _, query := range []string{"", "?serializable=true", "?exclude=disk_slow"} {
		for _, kind := range health.Codes() {
			if kind != health.WALHung && kind != health.ApplyStalled {
				expect(query, "", kind)
			}
		}
	}
	expect("", health.WALHung, health.WALHung)
	expect("", health.DatabaseHung, health.DatabaseHung, health.ApplyStalled)
	expect("", health.ApplyStalled, health.ApplyStalled)
	expect("?serializable=true", "", health.WALHung, health.DatabaseHung, health.ApplyStalled)
	expect("?exclude=disk_hung&exclude=raft_progress", "", health.WALHung, health.DatabaseHung, health.ApplyStalled)
}

func TestPathsAndMethods(t *testing.T) {
	g := (&member{}).gateway(Options{})
	for _, c := range []struct {
		handler      http.Handler
		method, path string
		code         int
		want         string // prefix of the response
	}{
		{g.client(), "GET", "/version", 200, `{"etcdserver":"3.7.5","etcdcluster":"3.7.0","storage":"3.7.0"}`},
		{g.client(), "GET", "/kvd/version", 200, `{"version":"1.2.3","go":"go1.`},
		{g.client(), "POST", "/version", 405, "Method Not Allowed\n"},
		{g.client(), "HEAD", "/health", 405, "Method Not Allowed\n"},
		{g.client(), "PUT", "/metrics", 200, "# HELP"},
		{g.client(), "GET", "/", 404, "404 page not found\n"},
		{g.client(), "POST", "/v3/kv/range", 404, "404 page not found\n"},
		{g.client(), "GET", "/debug/pprof/", 404, "404 page not found\n"},
		{g.client(), "OPTIONS", "/anything", 200, ""},
		{g.Metrics(), "GET", "/metrics", 200, "# HELP"},
		{g.Metrics(), "GET", "/version", 404, "404 page not found\n"},
		{g.Metrics(), "OPTIONS", "/health", 405, "Method Not Allowed\n"},
		{(&member{}).gateway(Options{Pprof: true}).client(), "GET", "/debug/pprof/cmdline", 200, ""},
	} {
		r := serveRequest(c.handler, c.method, c.path)
		got := body(t, r)
		if r.StatusCode != c.code || !strings.HasPrefix(got, c.want) || c.want == "" && c.method == "OPTIONS" && got != "" {
			t.Errorf("%s %s: %d %.80q, want %d %q", c.method, c.path, r.StatusCode, got, c.code, c.want)
		}
		if c.code == 405 && r.Header.Get("Allow") != "GET" {
			t.Errorf("%s %s: Allow is %q", c.method, c.path, r.Header.Get("Allow"))
		}
	}
}

func TestVarsAreSortedJSON(t *testing.T) {
	text := body(t, serveRequest((&member{}).gateway(Options{}).client(), "GET", "/debug/vars"))
	var got map[string]any
	if err := json.Unmarshal([]byte(text), &got); err != nil {
		t.Fatalf("%v in %.200s", err, text)
	}
	if got["raft.status"].(map[string]any)["term"] != 3.0 || got["memstats"] == nil {
		t.Errorf("got %.200s", text)
	}
	if strings.Index(text, "cmdline") > strings.Index(text, "memstats") {
		t.Error("not in order")
	}
}

func TestConfiguredCommandLineIsServed(t *testing.T) {
	h := (&member{}).gateway(Options{Pprof: true, CommandLine: []string{"kvd", "--password=(hidden)"}}).client()
	for path, want := range map[string]string{
		"/debug/vars": `"cmdline": ["kvd","--password=(hidden)"]`, "/debug/pprof/cmdline": "kvd\x00--password=(hidden)",
	} {
		if text := body(t, serveRequest(h, "GET", path)); !strings.Contains(text, want) {
			t.Errorf("%s tells %.200q, want %q", path, text, want)
		}
	}
}

func TestOnlyWhitelistedHostsAreServed(t *testing.T) {
	h := (&member{}).gateway(Options{HostWhitelist: []string{"good.example"}}).client()
	if r := serveRequest(h, "GET", "/health", "Host", "good.example:2379"); r.StatusCode != 200 {
		t.Errorf("a listed host gets %d", r.StatusCode)
	}
	r := serveRequest(h, "GET", "/health", "Host", "bad.example")
	if text := body(t, r); r.StatusCode != 421 || !strings.Contains(text, `--host-whitelist "bad.example"`) || r.Header.Get("Access-Control-Allow-Origin") != "" {
		t.Errorf("an unlisted host gets %d %q", r.StatusCode, text)
	}
}

func TestServeEndsWithItsContext(t *testing.T) {
	l := testkit.Value(net.Listen("tcp", "127.0.0.1:0"))(t)
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error)
	go func() { done <- Serve(ctx, (&member{}).gateway(Options{}).client(), nil, l) }()
	r := testkit.Value(http.Get("http://" + l.Addr().String() + "/health"))(t)
	defer r.Body.Close()
	if r.StatusCode != 200 {
		t.Errorf("got %d", r.StatusCode)
	}
	cancel()
	if err := <-done; err != nil {
		t.Error(err)
	}
}

// The test covers what peers need: bodies of any length, and requests that run until the server is
// stopped.
func TestServeLimitsNeitherBodySizeNorDuration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := bufconn.Listen(1 << 16)
		client := &http.Client{Transport: &http.Transport{DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) { return l.DialContext(ctx) }}}
		defer client.CloseIdleConnections()
		ended := make(chan struct{})
		handler := http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodPost {
				n, err := io.Copy(io.Discard, r.Body)
				fmt.Fprint(w, n, err)
				return
			}
			w.WriteHeader(http.StatusOK)
			w.(http.Flusher).Flush()
			<-ended
		})
		ctx, cancel := context.WithCancel(context.Background())
		done := make(chan error)
		prepare := func(server *http.Server) { server.RegisterOnShutdown(func() { close(ended) }) }
		go func() { done <- Serve(ctx, handler, prepare, l) }()
		const url = "http://within"
		r := testkit.Value(client.Post(url, "", bytes.NewReader(make([]byte, maxBodyBytes+1))))(t)
		defer r.Body.Close()
		if text, err := io.ReadAll(r.Body); err != nil || string(text) != fmt.Sprint(maxBodyBytes+1, " <nil>") {
			t.Errorf("the handler read %s, %v", text, err)
		}
		endless := testkit.Value(client.Get(url))(t)
		defer endless.Body.Close()
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
		if text, err := io.ReadAll(endless.Body); err != nil || len(text) > 0 {
			t.Errorf("the request that does not end ended with %q, %v", text, err)
		}
	})
}

func TestPanicIsLoggedAsAnErrorUnlessItAbortsAResponse(t *testing.T) {
	var log testkit.Log
	for _, why := range []any{"a bug", http.ErrAbortHandler} {
		server := httptest.NewServer(LogPanics(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { panic(why) }), log.Logger()))
		request := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodGet, server.URL, nil))(t)
		if response, err := server.Client().Do(request); err == nil {
			response.Body.Close()
			t.Errorf("%v: the request succeeds", why)
		}
		server.Close()
	}
	if log.Count("panicked") != 1 || log.Count("ERROR", "a bug") != 1 {
		t.Errorf("want one error in the log:\n%s", log.String())
	}
}
