package main

import (
	"strings"
	"testing"

	"kvd/cmd/internal/cli"
)

func TestRestartCommandsReportTheResultInTheExitCode(t *testing.T) {
	for _, c := range []struct {
		command        string
		status         int
		response       string
		code           int
		printed, asked string
	}{
		{"member may-stop", 200, `{"name":"a","granted":true,"seconds":300}`, 0, "a may be stopped, and holds the restart lock for 5m0s", "POST /kvd/cluster/may-stop"},
		{"member may-stop", 200, `{"name":"a","granted":true,"note":"only voter"}`, 0, "Warning: only voter", "POST"},
		{"member may-stop", 200, `{"name":"a","wait":{"reason":"lock","detail":"the lock"}}`, cli.ExitError, "waiting for the lock", "POST"},
		{"member may-stop --release", 200, "null", 0, "no longer has permission", "DELETE /kvd/cluster/may-stop"},
		{"member may-stop", 0, "", cli.ExitBadConnection, "contact the local member", ""},
		{"member may-stop --endpoints=127.0.0.1:1", 200, `{"granted":true}`, cli.ExitBadArgs, "local socket", ""},
		{"cluster restart", 200, `[{"id":1,"name":"a","process":"p"}]`, cli.ExitError, "a does not run as a systemd service", "GET /kvd/cluster/restart"},
		{"cluster restart --timeout=0", 200, "", cli.ExitBadArgs, "--timeout", ""},
	} {
		code, printed, asked := atMember(t, c.status, c.response, strings.Fields(c.command)...)
		if code != c.code || !strings.Contains(printed, c.printed) || !strings.HasPrefix(asked, c.asked) {
			t.Errorf("%s: status %d, asked %q\n%s", c.command, code, asked, printed)
		}
	}
}
