package ui

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// member is a kvd member with a local socket and a port for the web UI. The user that runs the tests is
// mapped to root.
type member struct {
	*oracle.Member
	t            *testing.T
	socket, page string // URLs
}

func newMember(t *testing.T) *member {
	dir, err := os.MkdirTemp("", "ui") //nolint:usetesting // the path of a socket must be short
	testkit.Must(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	return &member{t: t, socket: "unix://" + filepath.Join(dir, "kvd.sock"), page: "http://" + testkit.FreeAddress(t)}
}

func (m *member) args(more ...string) []string {
	return append([]string{
		"--local-socket=" + strings.TrimPrefix(m.socket, "unix://"), "--listen-ui-urls=" + m.page,
		fmt.Sprintf("--system-users=%d=root", os.Getuid()), "--bcrypt-cost=4",
	}, more...)
}

func start(t *testing.T, args ...string) *member {
	m := newMember(t)
	m.Member = oracle.Start(t, oracle.Kvd(t), oracle.Options{Args: m.args(args...)})
	return m
}

// startThree returns the members of a cluster. Each is given to change before it starts.
func startThree(t *testing.T, change func(*member, *oracle.Options)) (*oracle.Cluster, []*member) {
	members := []*member{newMember(t), newMember(t), newMember(t)}
	c := oracle.StartCluster(t, []oracle.Binary{oracle.Kvd(t)}, oracle.ClusterOptions{Member: func(i int, o *oracle.Options) {
		o.Args = append(o.Args, members[i].args()...)
		change(members[i], o)
	}})
	for i, m := range members {
		m.Member = c.Members[i]
		c.WaitPublished(m.Member)
	}
	return c, members
}

// kvctl runs it by the local socket. The words of a line have single spaces between them.
func (m *member) kvctl(line string, more ...string) string {
	m.t.Helper()
	return oracle.Kvctl(m.t).MustRun(m.t, append(append([]string{"--endpoints=" + m.socket}, strings.Fields(line)...), more...)...)
}

// dialSocket connects to the local socket, where the test is root.
func (m *member) dialSocket() *grpc.ClientConn {
	conn := testkit.Value(grpc.NewClient(m.socket, grpc.WithTransportCredentials(insecure.NewCredentials())))(m.t)
	m.t.Cleanup(func() { conn.Close() })
	return conn
}

func (m *member) link(flags ...string) string {
	m.t.Helper()
	var link struct{ URL string }
	testkit.Must(m.t, json.Unmarshal([]byte(m.kvctl("ui -w json", flags...)), &link))
	return link.URL
}

// enableUsers switches authentication on. Alice may read what begins with /app/ and the key /one, and
// only write /inbox.
func (m *member) enableUsers() {
	m.t.Helper()
	for _, line := range []string{
		"user add root:rootsecret", "user add alice:alicesecret", "role add app", "user grant-role alice app",
		"role grant-permission app --prefix read /app/", "role grant-permission app read /one", "role grant-permission app write /inbox",
		"auth enable",
	} {
		m.kvctl(line)
	}
}

// caller asks as the page does, without a browser.
type caller struct {
	t             *testing.T
	client        *http.Client
	page, session string
}

func (c caller) post(path, question string) (status int, answer string) {
	c.t.Helper()
	r, _ := http.NewRequestWithContext(c.t.Context(), http.MethodPost, c.page+"/api/"+path, strings.NewReader(question))
	r.Header.Set("Content-Type", "application/json")
	if c.session != "" {
		r.Header.Set("Authorization", "Bearer "+c.session)
	}
	response := testkit.Value(c.client.Do(r))(c.t)
	defer response.Body.Close()
	body, _ := io.ReadAll(response.Body)
	return response.StatusCode, string(body)
}

func (c caller) gets(path, question string, status int, part string) {
	c.t.Helper()
	if got, answer := c.post(path, question); got != status || !strings.Contains(answer, part) {
		c.t.Errorf("%s %s: %d %s, want %d with %s", path, question, got, answer, status, part)
	}
}

func (c caller) signedIn(credentials string) caller {
	c.t.Helper()
	var made struct{ Session string }
	_, answer := c.post("sign-in", credentials)
	if json.Unmarshal([]byte(answer), &made); made.Session == "" {
		c.t.Fatal("no session:", answer)
	}
	c.session = made.Session
	return c
}

func (m *member) caller() caller { return caller{t: m.t, client: http.DefaultClient, page: m.page} }

// follow returns a caller at the port of a link, and the credentials that the link is.
func (m *member) follow(link string) (caller, string) {
	page, secret, _ := strings.Cut(link, "/#")
	return caller{t: m.t, client: http.DefaultClient, page: page}, `{"link":"` + secret + `"}`
}
