package main

import (
	"os/exec"
	"slices"
	"strings"
	"testing"

	"kvd/internal/pki/adminclient"
	"kvd/internal/testkit"
)

func TestSuggestedCommandsNameTheSameUsers(t *testing.T) {
	var r adminclient.Rotation
	r.Users = []string{`CORP\svc`, "host$1", "r&d", "o'neil", "plain"}
	script := `kvctl() { printf '%s\n' "$2"; }` + "\n"
	for line := range strings.Lines(describeWait(r)) {
		if strings.HasPrefix(line, "  kvctl client-certificate ") {
			script += line
		}
	}
	out := testkit.Value(exec.CommandContext(t.Context(), "sh", "-c", script).Output())(t)
	if got := strings.Fields(string(out)); !slices.Equal(got, r.Users) {
		t.Errorf("the commands name %q, want %q", got, r.Users)
	}
}

func TestSuggestedFlagsNameTheSameFiles(t *testing.T) {
	flags := []string{`--cert=/my dir/CORP\svc.crt`, "--key=/etc/r&d.key", "--client-cert-auth"}
	out := testkit.Value(exec.CommandContext(t.Context(), "sh", "-c", `printf '%s\n'`+flagLines(flags...)).Output())(t)
	if string(out) != strings.Join(flags, "\n")+"\n" {
		t.Errorf("got %q, want %q", out, flags)
	}
}
