package daemon

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/internal/testkit"
)

func TestUILinksAndSessionsEndWithTheirCredentials(t *testing.T) {
	t.Parallel()
	dir, path := t.TempDir(), filepath.Join(socketDir(t), "s")
	as := func(user string) []string {
		return flags(dir, "--bcrypt-cost=4", "--local-socket="+path, fmt.Sprintf("--system-users=%d=%s", os.Getuid(), user))
	}
	d := start(t, as("root")...)
	usersOf(t, dialRPC(t, "unix:"+path))
	local := &http.Client{Transport: &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", path)
	}}}
	browser := &http.Client{Transport: &http.Transport{DisableKeepAlives: true, ExpectContinueTimeout: time.Hour}}
	post := func(c *http.Client, url, session string, question io.Reader) (status int, answer struct{ URL, Session string }) {
		r := testkit.Value(http.NewRequestWithContext(t.Context(), http.MethodPost, url, question))(t)
		r.Header.Set("Content-Type", "application/json")
		r.Header.Set("Authorization", "Bearer "+session)
		r.Header.Set("Expect", "100-continue")
		status, _, body := roundTrip(t, c, r)
		testkit.Must(t, json.Unmarshal([]byte(body), &answer))
		return status, answer
	}
	var page string
	link := func(credentials string) (secret string) {
		_, made := post(local, "http://localhost/kvd/cluster/ui", "", strings.NewReader(credentials))
		page, secret, _ = strings.Cut(made.URL, "#")
		return secret
	}
	signIn := func(link string) (session string) {
		_, made := post(browser, page+"api/sign-in", "", strings.NewReader(`{"link":"`+link+`"}`))
		return made.Session
	}
	lasts := func(session string) bool {
		status, _ := post(browser, page+"api/visitor", session, strings.NewReader(`{}`))
		return status == http.StatusOK
	}
	bySystemUser, byPassword, unused := signIn(link(`{}`)), signIn(link(`{"user":"root","password":"rootpw"}`)), link(`{}`)
	for i, user := range []string{"root", "ann"} {
		d.reload <- Reload{Config: configured(t, as(user)...)}
		d.log.wait(t, "reloaded the configuration", i)
		if lasts(bySystemUser) != (user == "root") || !lasts(byPassword) {
			t.Errorf("as %s: the system user's session lasts: %t; that of a password: %t", user, lasts(bySystemUser), lasts(byPassword))
		}
	}
	if signIn(unused) != "" {
		t.Error("a link from before still signs in")
	}

	// The member reads the body only after it has authenticated the user.
	meanwhile := lazyBody{func() { post(browser, page+"api/sign-out", byPassword, nil) }, strings.NewReader(`{}`)}
	if status, _ := post(browser, page+"api/visitor", byPassword, &meanwhile); status != http.StatusUnauthorized {
		t.Errorf("a question whose session has ended before the answer gets %d", status)
	}
}

// lazyBody calls a function before it is first read.
type lazyBody struct {
	first func()
	rest  io.Reader
}

func (b *lazyBody) Read(p []byte) (int, error) {
	if b.first != nil {
		b.first()
		b.first = nil
	}
	return b.rest.Read(p)
}
