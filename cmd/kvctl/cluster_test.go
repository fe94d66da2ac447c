package main

import (
	"bytes"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"google.golang.org/grpc/grpclog"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/apiclient"
	"kvd/internal/testkit"
)

// atMember runs a command on a host whose member responds on its local socket with the given status
// and text. It also returns the request that the member received.
func atMember(t *testing.T, status int, text string, args ...string) (code int, output, asked string) {
	t.Helper()
	dir := t.TempDir()
	if status != 0 {
		l := testkit.Value(net.Listen("unix", filepath.Join(dir, apiclient.SocketName)))(t)
		server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(r.Body) // A short read fails the comparison.
			asked = r.Method + " " + r.URL.Path + " " + string(body)
			w.WriteHeader(status)
			io.WriteString(w, text)
		})}
		done := make(chan struct{})
		go func() { defer close(done); server.Serve(l) }()
		defer func() { server.Close(); <-done }()
	}
	var out bytes.Buffer
	p := &program{
		in: strings.NewReader(""), out: &out, errs: &out, grpcLog: func(grpclog.LoggerV2) {},
		member: apiclient.LocalMember{Endpoint: defaultEndpoint, Dir: dir},
	}
	code = p.execute(args)
	return code, out.String(), asked
}

func TestJoinTokenCommandsUseTheLocalSocket(t *testing.T) {
	const made = `"id":"0123456789ab","ends":"2026-01-02T03:04:05Z","uses":2`
	const looked = "POST /kvd/cluster/rotation null"
	for _, c := range []struct {
		args        []string
		status      int
		text        string
		code        int
		said, asked string
	}{
		{[]string{"invite", "--ttl=2h", "--uses=2"}, 200, `{` + made + `,"token":"kvd1-x"}`, 0, "  echo kvd1-x | kvd cluster join -\n", `POST /kvd/cluster/invitations {"ttl":"2h0m0s","uses":2}`},
		{[]string{"invitations"}, 200, `[{` + made + `,"joiners":["two=https://10.0.0.2:2380"]}]`, 0, "1 of 2 used two=https://10.0.0.2:2380", "GET /kvd/cluster/invitations "},
		{[]string{"uninvite", "0123456789ab"}, 200, `{` + made + `}`, 0, "Join token 0123456789ab revoked", "DELETE /kvd/cluster/invitations/0123456789ab "},
		{[]string{"invite"}, 404, "", cli.ExitError, "this host does not hold the CA keys", "POST "},
		{[]string{"rotate"}, 409, "any wording: ask on the host of two", cli.ExitError, "ask on the host of two", "POST "},
		{[]string{"rotate"}, 200, `{"step":"replacing","clients":[{"user":"app","address":"10.0.0.9"}]}`, 0, "restart them:\n\n  user app at 10.0.0.9\n", "POST "},
		{[]string{"rotate"}, 200, `{"step":"replacing","unknown":["member two is silent"]}`, 0, "are unknown:\n\n  member two is silent\n", "POST "},
		{[]string{"rotate"}, 200, `{"step":"replacing","programs":["gone"]}`, 0, "kvctl cluster revoke USER", looked},
		{[]string{"rotate"}, 200, `{"step":"replacing","programs":["app"]}`, 0, "No new key was created", looked},
		{[]string{"rotate", "--now"}, 200, "", cli.ExitError, "unknown flag: --now", ""},
		{[]string{"rotate", "--yes"}, 200, "", cli.ExitBadArgs, "requires --finish", ""},
		{[]string{"rotate", "--finish", "--yes"}, 200, `{"ca":"1"}`, 0, "Nothing was changed", looked},
		{[]string{"rotate", "--finish"}, 200, `{"step":"replacing","programs":["app"]}`, cli.ExitError, "new certificates:\n\n  app\n", looked},
		{[]string{"rotate", "--finish"}, 200, `{"step":"replacing","elsewhere":["lost"]}`, cli.ExitError, "add --yes", looked},
		{[]string{"rotate", "--finish"}, 200, `{"ports":[{"member":"two","other-cas":["CN=own"]}]}`, cli.ExitError, "two accepts certificates from CN=own", looked},
		{[]string{"rotate", "--status"}, 200, `{"created":"2026-01-15T03:04:05Z"}`, 0, "No CA rotation is in progress. The newest CA keys date from 2026-01-1", looked},
		{[]string{"rotate", "--status"}, 200, `{"step":"introducing","waiting":"member two"}`, 0, "waiting:\n\n  member two\n", looked},
		{[]string{"rotate", "--status", "--finish"}, 200, "", cli.ExitBadArgs, "cannot be combined", ""},
		{[]string{"authority"}, 200, `{"signers":"several","life":"1h","holders":["one","two"]}`, 0, "Available signers: one, two\n", "GET /kvd/cluster/policy "},
		{[]string{"authority", "--signers=one", "--certificate-life=1h"}, 200, `{"signers":"one"}`, 0, "Signers: one\n", `PUT /kvd/cluster/policy {"signers":"one","life":"1h0m0s"}`},
		{[]string{"invite"}, 403, "this takes a system user", cli.ExitError, "this takes a system user", "POST "},
		{[]string{"invite"}, 0, "", cli.ExitBadConnection, "contact the local member", ""},
		{[]string{"uninvite"}, 200, "", cli.ExitBadArgs, "takes 1 arguments", ""},
		{[]string{"uninvite", ""}, 404, "", cli.ExitBadArgs, "takes 1 arguments", ""},
		{[]string{"uninvite", "a?b"}, 400, "invalid join token ID", cli.ExitError, "invalid join token ID", "DELETE /kvd/cluster/invitations/a?b "},
	} {
		code, output, asked := atMember(t, c.status, c.text, append([]string{"cluster"}, c.args...)...)
		if code != c.code || !strings.Contains(output, c.said) || !strings.HasPrefix(asked, c.asked) {
			t.Errorf("%q: %d %s, asked %s", c.args, code, output, asked)
		}
	}
}

func TestPipedReplyDoesNotEndARotation(t *testing.T) {
	in := strings.NewReader("yes\n")
	if err := confirmFinish(t.Context(), &session{program: &program{in: in, errs: io.Discard}}); err == nil || in.Len() == 0 {
		t.Errorf("%v, and %d bytes are unread", err, in.Len())
	}
}

func TestCertificatesAreRevokedAndListed(t *testing.T) {
	const listed = `[{"of":"user app","for":"calling the cluster","ends":"2126-01-02T03:04:05Z","note":"revoked","serial":"0123abcd"}]`
	for _, c := range []struct {
		args        []string
		status      int
		code        int
		said, asked string
	}{
		{[]string{"revoke", "app"}, 200, 0, "Revoked: user app, until 2126-01-0", "DELETE /kvd/cluster/certificates/app "},
		{[]string{"certificates"}, 200, 0, "revoked; serial 0123abcd\n", "GET /kvd/cluster/certificates "},
		{[]string{"certificates", "-w", "json"}, 200, 0, `[{"subject":"user app",`, "GET /kvd/cluster/certificates "},
		{[]string{"revoke", "app"}, 405, cli.ExitError, "this host does not hold the CA keys", "DELETE "},
		{[]string{"revoke"}, 200, cli.ExitBadArgs, "got 0 arguments", ""},
		{[]string{"certificates", "--export=" + t.TempDir(), "--name=four", "--host=h", "--user-name=client"}, 200, cli.ExitBadArgs, "choose another name", ""},
		{[]string{"certify"}, 200, cli.ExitBadArgs, "--ca-cert is required", ""},
		{[]string{"certify", "--ca-cert=/nowhere", "--ca-key=/nowhere"}, 200, cli.ExitBadArgs, "--ca-key: open /nowhere", ""},
	} {
		code, output, asked := atMember(t, c.status, listed, append([]string{"cluster"}, c.args...)...)
		if code != c.code || !strings.Contains(output, c.said) || !strings.HasPrefix(asked, c.asked) {
			t.Errorf("%q: %d %s, asked %s", c.args, code, output, asked)
		}
	}
}

func TestNoUserIsCreatedWithoutACertificate(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "pki")
	code, output, asked := atMember(t, 404, "", "client-certificate", "app", "--dir="+dir)
	if code != cli.ExitError || !strings.Contains(output, "this host does not hold the CA keys") || !strings.HasPrefix(asked, "GET /kvd/cluster/authority ") {
		t.Errorf("%d %s, asked last %s", code, output, asked)
	}
	if _, err := os.Stat(dir); err == nil {
		t.Errorf("%s is left", dir)
	}
}
