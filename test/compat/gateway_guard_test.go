package compat

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/gorilla/websocket"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// TestTheGatewayObeysItsFlags compares both servers with the flags that affect the gateway.
func TestTheGatewayObeysItsFlags(t *testing.T) {
	oracle.AlsoViaProxy(t)
	t.Parallel()
	put := gatewayRequest{path: "/v3/kv/put", body: `{"key":"Zm9v"}`}
	from := func(l gatewayRequest, header ...string) gatewayRequest { l.header = header; return l }
	for _, c := range []struct {
		flag            string
		gatewayRequests []gatewayRequest
	}{
		{"--enable-grpc-gateway=false", []gatewayRequest{put, {path: "/v3/"}, {path: "/v3beta/kv/put"}}},
		{"--cors=http://good.example:80", []gatewayRequest{
			put, from(put, "Origin", "http://good.example:80"),
		}},
		{"--max-request-bytes=100", []gatewayRequest{put, {path: "/v3/kv/put", body: `{"key":"` + strings.Repeat("Zm9v", 50) + `"}`}}},
		{"--max-txn-ops=1", []gatewayRequest{{path: "/v3/kv/txn", body: `{"success":[{"request_put":{"key":"YQ=="}},{"request_put":{"key":"Yg=="}}]}`}}},
	} {
		reference, underTest := pair(t, etcdDefaultCORS, c.flag)
		gateways := [2]gatewayClient{newGatewayClient(t, reference), newGatewayClient(t, underTest)}
		for _, l := range c.gatewayRequests {
			if a, b := gateways[0].send(l), gateways[1].send(l); a != b {
				t.Errorf("%s: POST %s %s %q\n--- etcd\n%s\n--- kvd\n%s", c.flag, l.path, clip(l.body, 100), l.header, a, b)
			}
		}
	}
}

// A browser sends these requests for any page, without asking the server first.
func TestAWebPageCannotUseADefaultMember(t *testing.T) {
	t.Parallel()
	reference, underTest := pair(t)
	post := func(url string) int {
		req := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodPost, url, strings.NewReader(`{"key":"Zm9v"}`)))(t)
		req.Header.Set("Content-Type", "text/plain")
		req.Header.Set("Origin", "http://page.example")
		resp := testkit.Value(http.DefaultTransport.RoundTrip(req))(t)
		resp.Body.Close()
		return resp.StatusCode
	}
	if got := post(reference.ClientURL + "/v3/kv/put"); got != http.StatusOK {
		t.Errorf("etcd responds with %d", got)
	}
	for _, url := range []string{underTest.ClientURL + "/v3/kv/put", underTest.PeerURL + "/leases"} {
		if got := post(url); got != http.StatusForbidden {
			t.Errorf("%s: %d, want 403", url, got)
		}
	}
	if r := testkit.Value(pb.NewKVClient(underTest.Dial()).Range(t.Context(), &pb.RangeRequest{Key: []byte("foo")}))(t); r.Count != 0 {
		t.Error("the page has written the key")
	}
}

// TestOnlyListedHostsReachTheGateway tests the protection against DNS rebinding. The text of the rejection is
// kvd's own.
func TestOnlyListedHostsReachTheGateway(t *testing.T) {
	oracle.AlsoViaProxy(t)
	t.Parallel()
	reference, underTest := pair(t, etcdDefaultCORS, "--host-whitelist=good.example,127.0.0.1")
	for host, want := range map[string]int{"good.example": 200, "good.example:2379": 200, "bad.example": 421, "127.0.0.1": 200, "127.0.0.2": 421} {
		for _, m := range []*oracle.Member{reference, underTest} {
			req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, m.ClientURL+"/v3/kv/put", strings.NewReader(`{"key":"Zm9v"}`))
			testkit.Must(t, err)
			req.Host = host
			resp := testkit.Value(http.DefaultTransport.RoundTrip(req))(t)
			resp.Body.Close()
			if resp.StatusCode != want || resp.Header.Get("Access-Control-Allow-Origin") == "" != (want == 421) {
				t.Errorf("%s, host %s: %s, want %d", m.Binary.Name, host, resp.Status, want)
			}
		}
	}
}

// TestGatewayAuthenticatesTokens sends requests to both gateways with a valid token, an invalid token and no
// token.
func TestGatewayAuthenticatesTokens(t *testing.T) {
	oracle.AlsoViaProxy(t)
	t.Parallel()
	reference, underTest := pair(t, etcdDefaultCORS, "--bcrypt-cost=4")
	var responses [2][]string
	for i, m := range []*oracle.Member{reference, underTest} {
		responses[i] = withTokens(t, m)
	}
	if !slices.Equal(responses[0], responses[1]) {
		for i := range responses[0] {
			if a, b := responses[0][i], responses[1][i]; a != b {
				t.Errorf("--- etcd\n%s\n--- kvd\n%s", a, b)
			}
		}
	}
}

func withTokens(t *testing.T, m *oracle.Member) (responses []string) {
	t.Helper()
	d := newGatewayClient(t, m)
	for _, l := range []gatewayRequest{
		{path: "/v3/auth/user/add", body: `{"name":"root","password":"pw"}`},
		{path: "/v3/auth/user/add", body: `{"name":"u","password":"pw"}`},
		{path: "/v3/auth/role/add", body: `{"name":"root"}`},
		{path: "/v3/auth/role/add", body: `{"name":"r"}`},
		{path: "/v3/auth/role/grant", body: `{"name":"r","perm":{"permType":"READWRITE","key":"Zm9v"}}`},
		{path: "/v3/auth/user/grant", body: `{"user":"root","role":"root"}`},
		{path: "/v3/auth/user/grant", body: `{"user":"u","role":"r"}`},
		{path: "/v3/auth/enable"},
		{path: "/v3/auth/authenticate", body: `{"name":"u","password":"wrong"}`},
	} {
		responses = append(responses, l.path+" "+d.send(l))
	}
	users := map[string]string{"nobody": "", "a stranger": "no.token", "u": tokenFor(t, m, "u"), "root": tokenFor(t, m, "root")}
	for _, name := range []string{"nobody", "a stranger", "u", "root"} {
		var header []string
		if token := users[name]; token != "" {
			header = []string{"Authorization", token}
		}
		for _, l := range []gatewayRequest{
			{path: "/v3/kv/put", body: `{"key":"Zm9v","value":"MQ=="}`},
			{path: "/v3/kv/put", body: `{"key":"bm8=","value":"MQ=="}`},
			{path: "/v3/kv/range", body: `{"key":"Zm9v"}`},
			{path: "/v3/kv/range", body: `{"key":"AA==","range_end":"AA=="}`},
			{path: "/v3/watch", body: `{"create_request":{"key":"Zm9v"}}`, lines: 1},
			{path: "/v3/watch", body: `{"create_request":{"key":"AA==","range_end":"AA=="}}`, lines: 1},
			{path: "/v3/auth/user/list"},
			{path: "/v3/maintenance/hashkv"},
		} {
			l.header = header
			responses = append(responses, name+" "+l.path+" "+d.send(l))
		}
	}
	for _, protocol := range []string{"Bearer, " + users["u"], "Bearer, no.token", ""} {
		responses = append(responses, overSocketAs(t, d, m, protocol))
	}
	return responses
}

func tokenFor(t *testing.T, m *oracle.Member, name string) string {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), answerWithin)
	defer cancel()
	body := fmt.Sprintf(`{"name":%q,"password":"pw"}`, name)
	req, err := http.NewRequestWithContext(ctx, http.MethodPost, m.ClientURL+"/v3/auth/authenticate", strings.NewReader(body))
	testkit.Must(t, err)
	resp := testkit.Value(http.DefaultTransport.RoundTrip(req))(t)
	defer resp.Body.Close()
	var r struct{ Token string }
	if err := json.NewDecoder(resp.Body).Decode(&r); err != nil || r.Token == "" {
		t.Fatalf("%s gets no token: %s, %v", name, resp.Status, err)
	}
	return r.Token
}

// overSocketAs watches a key over a WebSocket with a token, and returns the first response.
func overSocketAs(t *testing.T, d gatewayClient, m *oracle.Member, protocol string) string {
	t.Helper()
	header := http.Header{}
	if protocol != "" {
		header.Set("Sec-WebSocket-Protocol", protocol)
	}
	conn, r, err := websocket.DefaultDialer.Dial("ws"+strings.TrimPrefix(m.ClientURL, "http")+"/v3/watch", header)
	testkit.Must(t, err)
	defer conn.Close()
	defer r.Body.Close()
	testkit.Must(t, conn.SetReadDeadline(time.Now().Add(answerWithin)))
	testkit.Must(t, conn.WriteMessage(websocket.TextMessage, []byte(`{"create_request":{"key":"Zm9v"}}`)))
	_, frame, err := conn.ReadMessage()
	return fmt.Sprint("socket ", canonical(local.ReplaceAllString(d.names.Replace(string(frame)), `"$1":"N"`)), err != nil)
}

// TestGatewayDoesNotAuthenticateByCertificate shows root's certificate to both gateways.
func TestGatewayDoesNotAuthenticateByCertificate(t *testing.T) {
	t.Parallel()
	a := testkit.NewCA(t)
	a.Issue("server")
	flags := []string{
		"--cert-file=" + a.File("server.crt"), "--key-file=" + a.File("server.key"),
		"--trusted-ca-file=" + a.File("ca.crt"), "--client-cert-auth", "--bcrypt-cost=4",
	}
	root := a.ClientConfig(a.Issue("root"))
	var responses [2][]string
	for i, bin := range []oracle.Binary{oracle.Etcd(t), oracle.UnderTest(t)} {
		m, address := startSecure(t, bin, flags...)
		auth := pb.NewAuthClient(m.Dial())
		ask := func() {
			client := &http.Client{Transport: &http.Transport{TLSClientConfig: root}, Timeout: answerWithin}
			defer client.CloseIdleConnections()
			for _, path := range []string{"/v3/kv/put", "/v3/auth/user/list", "/version"} {
				method := http.MethodPost
				if path == "/version" {
					method = http.MethodGet
				}
				responses[i] = append(responses[i], path+" "+answerOf(t, client, method, "https://"+address+path))
			}
		}
		ask()
		ctx, cancel := context.WithTimeout(t.Context(), answerWithin)
		defer cancel()
		for _, do := range []func() error{
			func() error {
				_, err := auth.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root", Password: "pw"})
				return err
			},
			func() error { _, err := auth.RoleAdd(ctx, &pb.AuthRoleAddRequest{Name: "root"}); return err },
			func() error {
				_, err := auth.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
				return err
			},
			func() error { _, err := auth.AuthEnable(ctx, &pb.AuthEnableRequest{}); return err },
		} {
			testkit.Must(t, do())
		}
		ask()
	}
	for i := range responses[0] {
		if responses[0][i] != responses[1][i] {
			t.Errorf("etcd: %s\nkvd:  %s", responses[0][i], responses[1][i])
		}
	}
	if last := responses[1][3]; !strings.Contains(last, "400") {
		t.Errorf("root's certificate is taken: %s", last)
	}
}

func answerOf(t *testing.T, client *http.Client, method, url string) string {
	t.Helper()
	req := testkit.Value(http.NewRequestWithContext(t.Context(), method, url, strings.NewReader(`{}`)))(t)
	resp, err := client.Do(req)
	if err != nil {
		return err.Error()
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return err.Error()
	}
	if resp.StatusCode == http.StatusOK {
		return resp.Status
	}
	return resp.Status + " " + strings.ReplaceAll(canonical(string(body)), "\u00a0", " ")
}
