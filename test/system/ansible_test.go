package system

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// enterHost stands in for ssh. Its last two arguments are the process ID of a host's systemd, and a command.
const enterHost = `#!/bin/sh
shift $(($# - 2))
exec nsenter --all --target="$1" -- env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LC_ALL=C.UTF-8 sh -c "cd; $2"
`

// codeBelow returns the first code block in a language that follows a heading of a page in docs/.
func codeBelow(t *testing.T, page, heading, language string) string {
	t.Helper()
	_, section, _ := strings.Cut(testkit.Read(t, "../../docs/"+page), heading+"\n")
	_, block, _ := strings.Cut(section, "```"+language+"\n")
	code, _, found := strings.Cut(block, "```\n")
	if !found {
		t.Fatalf("%s has no %s below %q", page, language, heading)
	}
	return code
}

// playbookOfManual returns a function that runs the manual's playbook on the hosts, and returns its output. The
// playbook must exit with the given status.
func playbookOfManual(t *testing.T, hosts hostGroup) func(status int, args ...string) string {
	t.Helper()
	const heading = "## Unattended setup with Ansible or scripts"
	dir := t.TempDir()
	inventory := "[kvd]\n"
	for _, h := range hosts {
		inventory += fmt.Sprintf("%s ansible_host=%d ansible_python_interpreter=/opt/usr/bin/python3\n", h.name, h.initPID)
	}
	for name, text := range map[string]string{
		"kvd.yml":     codeBelow(t, "guides/bootstrap.md", heading, "yaml"),
		"kvd.toml.j2": codeBelow(t, "guides/bootstrap.md", heading, "toml"),
		"inventory":   inventory,
		"ssh":         enterHost,
	} {
		testkit.WriteProgram(t, filepath.Join(dir, name), text)
	}
	return func(status int, args ...string) string {
		t := hosts[0].t
		t.Helper()
		cmd := exec.CommandContext(t.Context(), "ansible-playbook", append([]string{"--inventory=inventory", "kvd.yml"}, args...)...)
		cmd.Dir = dir
		cmd.Env = []string{
			"PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=" + dir, "LC_ALL=C.UTF-8",
			"ANSIBLE_SSH_EXECUTABLE=" + filepath.Join(dir, "ssh"), "ANSIBLE_PIPELINING=true", "ANSIBLE_SSH_TRANSFER_METHOD=piped",
			"ANSIBLE_TRANSPORT=ssh",
		}
		out, err := cmd.CombinedOutput()
		if cmd.ProcessState.ExitCode() != status {
			t.Fatalf("ansible-playbook (Debian: ansible-core): %v\n%s", err, out)
		}
		return string(out)
	}
}

func TestDocumentedPlaybookIsIdempotent(t *testing.T) {
	t.Parallel()
	p, net := fixtures(t), oracle.NewNetwork(t)
	hosts := make(hostGroup, 3)
	for i := range hosts {
		name, address := fmt.Sprintf("kvd%d", i+1), fmt.Sprintf("10.78.0.%d", i+1)
		// The hosts borrow this machine's Python.
		hosts[i] = newHostIn(t, name, net.Join(name, "host0", address).Name, "--bind-ro=/usr:/opt/usr")
		hosts[i].run("dpkg -i " + p.deb)
	}
	one, three := hosts[0], hosts[2]
	play := playbookOfManual(t, hosts)
	states := func(script string) (all []string) {
		for _, h := range hosts {
			all = append(all, h.run(script))
		}
		return all
	}
	const process = "systemctl show --value -p InvocationID kvd"

	hosts.step("no cluster is created without a request", func() {
		testkit.Contains(one.t, play(2), "No member is running")
		one.run("test ! -e /var/lib/kvd/member")
	})
	hosts.step("the first run sets up a cluster", func() {
		play(0, "--extra-vars=kvd_create=true")
		one.expect("kvctl put greeting hello", "OK")
		for _, h := range hosts {
			h.expect("kvctl auth status; kvctl get greeting", "Authentication Status: true", "hello")
			h.expectNot("cat /etc/kvd/kvd.toml", "cert-file")
		}
	})
	hosts.step("the second run, and the commands themselves, change nothing and restart nothing", func() {
		const state = process + "; find /etc/kvd -type f -printf '%p %T@\\n'"
		token := one.expect("kvd cluster create --yes", "already set up")
		before, tokens := states(state), one.run("ls /var/lib/kvd/authority/invitations")
		if out := play(0); len(regexp.MustCompile(`changed=0 +unreachable=0 +failed=0`).FindAllString(out, -1)) != len(hosts) {
			one.t.Errorf("the second run reports changes:\n%s", out)
		}
		one.expect("kvd cluster create --yes", "already set up", joinCommand.FindString(token))
		three.expect(joinCommand.FindString(token)+" --dry-run", "already set up")
		three.expect(joinCommand.FindString(token)+" --yes", "already set up")
		for i, after := range states(state) {
			if after != before[i] {
				one.t.Errorf("%s had\n%s\nand has\n%s", hosts[i].name, before[i], after)
			}
		}
		if after := one.run("ls /var/lib/kvd/authority/invitations"); after != tokens {
			one.t.Errorf("the join tokens were\n%s\nand are\n%s", tokens, after)
		}
	})
	hosts.step("a changed template restarts the members", func() {
		testkit.Long(one.t)
		before := states(process)
		play(0, "--extra-vars=kvd_retention=2h")
		for i, after := range states(process) {
			if after == before[i] {
				one.t.Errorf("%s was not restarted", hosts[i].name)
			}
		}
	})
	hosts.step("an invalid template is not written", func() {
		testkit.Long(one.t)
		testkit.Contains(one.t, play(2, "--extra-vars=kvd_retention=typo"), "failed to validate")
		one.expectNot("cat /etc/kvd/kvd.toml", "typo")
	})
	hosts.step("a limited run adds the reinstalled first host", func() {
		testkit.Long(one.t)
		one.waitFor("kvctl status | grep '^can sign'", ", ")
		one.run("systemctl stop kvd && rm -r /var/lib/kvd/* /etc/kvd/kvd.toml.d")
		three.waitFor("kvctl status --command-timeout=2s", "2 of 3 voters")
		play(0, "--limit="+one.name, "--extra-vars=kvd_retention=2h")
		one.expect("kvctl get greeting", "hello")
	})
}
