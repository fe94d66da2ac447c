package system

import (
	"fmt"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"kvd/internal/testkit"
	"kvd/test/oracle"
)

// stubGo stands in for the Go toolchain, whose first build takes minutes. It "builds" the binaries of the package.
const stubGo = `#!/bin/sh
[ "$1" != build ] || { mkdir -p bin && cp -u /opt/kvd/usr/bin/kvd /opt/kvd/usr/bin/kvctl bin/; }
`

// TestTheTutorialsPassInOrderAfterTheQuickStart follows the README and the tutorials as an ordinary user
// of a minimal Debian, which gets a program only once a document has named it. Only the commands for
// the cluster's hosts run as root. test/docs covers what needs Go.
func TestTheTutorialsPassInOrderAfterTheQuickStart(t *testing.T) {
	t.Parallel()
	p, net := fixtures(t), oracle.NewNetwork(t)
	tools := debian12.download(t, "make", "sudo", "etcd-client")
	languages := debian12.download(t, "python3", "jq")
	source := testkit.Value(filepath.Abs("../.."))(t)
	r := reader{host: newHostIn(t, "client", net.Join("client", "host0", "10.0.0.4").Name,
		"--bind-ro="+source+":/source", "--bind-ro="+tools+":/tools", "--bind-ro="+languages+":/languages")}
	all := hostGroup{r.host}
	r.run(`rm /usr/bin/openssl && dpkg -i /tools/*.deb && dpkg-deb -x ` + p.deb + ` /opt/kvd && useradd -m reader &&
		echo 'reader ALL=NOPASSWD: /usr/bin/make install' >/etc/sudoers.d/reader && mkdir -p /home/reader/kvd && cd /source &&
		cp -r --parents Makefile VERSION README.md docs etc packaging systemd test/go.mod /home/reader/kvd && chown -R reader: /home/reader`)
	r.write("/usr/local/bin/go", stubGo)
	r.run("chmod +x /usr/local/bin/go")

	all.step("README", func() {
		text := r.read("README.md", "make", "sudo", "curl", "etcd-client")
		r.run(asReader("make && sudo make install"))
		r.makeRun("make run")
		r.follow(text, nil)
		r.interruptMakeRun()
	})
	all.step("getting started", func() {
		text := r.read("docs/tutorials/getting-started.md")
		r.makeRun(codeBlock(text, "sh"))
		r.follow(text, nil)
		r.interruptMakeRun()
	})
	cluster := map[string]*host{}
	for i := 1; i <= 3; i++ {
		name := fmt.Sprint("host", i)
		h := newHostIn(t, name, net.Join(name, "host0", fmt.Sprint("10.0.0.", i)).Name)
		h.run("rm /usr/bin/openssl && dpkg -i " + p.deb)
		cluster[name], all = h, append(all, h)
	}
	all.step("three-node cluster", func() { r.follow(r.read("docs/tutorials/three-node-cluster.md"), cluster) })
	all.step("backup and restore", func() { r.follow(r.read("docs/tutorials/backup-and-restore.md"), nil) })
	all.step("connect an application", func() {
		text := r.read("docs/tutorials/connect-an-application.md", "Python 3", "jq")
		onHost, rest, _ := strings.Cut(text, "\n## 2. ")
		_, withoutGo, _ := strings.Cut(rest, "\n## 3. ")
		r.follow(strings.ReplaceAll(onHost, "\n$ ", "\nhost1# "), cluster)
		r.run("apt-get install -y --no-install-recommends /languages/*.deb " + p.clientDeb)
		r.write("/root/files", cluster["host1"].run("tar -cz app | base64"))
		r.run("base64 -d /root/files | tar -xz -C /etc/kvctl")
		r.write("/etc/kvctl/app/example.py", codeBlock(text, "python"))
		_, asRoot, _ := strings.Cut(onHost, "On the application's host")
		r.run("set -e; " + strings.ReplaceAll(codeBlock(asRoot, "sh"), "USER", "reader") + "systemctl start kvd-renew@app")
		r.follow(strings.ReplaceAll(withoutGo, "\n$ ", "\n$ cd /etc/kvctl/app; "), nil)
	})
}

// reader is the machine of a user who follows the manual.
type reader struct{ *host }

// asReader returns a script that runs a command as the ordinary user, in the source directory.
func asReader(command string) string {
	return "cd /home/reader/kvd && setpriv --reuid=reader --regid=reader --init-groups --reset-env bash -c " + shellWord(command)
}

func shellWord(text string) string { return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'" }

// read returns a document, which must name the given programs.
func (r reader) read(path string, programs ...string) string {
	r.t.Helper()
	text := testkit.Read(r.t, filepath.Join("../..", path))
	testkit.Contains(r.t, text, programs...)
	return text
}

// codeBlock returns the first fenced block in a language.
func codeBlock(text, language string) string {
	_, rest, _ := strings.Cut(text, "\n```"+language+"\n")
	block, _, _ := strings.Cut(rest, "```")
	return block
}

// makeRun starts a command as if in a second terminal, and waits for its member and the member's backup.
func (r reader) makeRun(command string) {
	r.t.Helper()
	r.run("systemd-run --unit=terminal --collect -p KillSignal=SIGINT sh -c " + shellWord(asReader(command)))
	r.waitFor("curl -s http://127.0.0.1:2379/health; ls /home/reader/kvd/run/backup/*", `"health":"true"`, "snapshot-")
}

func (r reader) interruptMakeRun() { r.run("systemctl stop terminal") }

// waits replaces the documents' sleeps with the conditions that they stand for.
var waits = strings.NewReplacer(
	"greeting && sleep 10", "greeting && until ls run/backup/*/log-*-r3-* >/dev/null 2>&1; do sleep 0.1; done",
	"color && sleep 10", "color && until ls b/*/log-*-r3-* >/dev/null 2>&1; do sleep 0.1; done",
	"sleep 7", "while bin/kvctl get app/worker | grep -q alive; do sleep 0.1; done",
	"sleep 5", "until ls b/*/snapshot-* >/dev/null 2>&1; do sleep 0.1; done",
)

// example is a command in a document, with its prompt and the lines that it is shown to print.
type example struct{ prompt, command, shown string }

func examplesOf(text string) (all []example) {
	prompted := regexp.MustCompile(`^(\$|host\d#) (.*)`)
	inOutput := false
	for line := range strings.Lines(text) {
		switch found := prompted.FindStringSubmatch(line); {
		case found != nil:
			all = append(all, example{prompt: found[1], command: found[2]})
			inOutput = true
		case line == "```\n":
			inOutput = false
		case inOutput:
			all[len(all)-1].shown += line
		}
	}
	return all
}

// follow runs the commands of a document. Those with a host's prompt run there as root, or not at all
// if the host is not given.
func (r reader) follow(text string, hosts map[string]*host) {
	r.t.Helper()
	var join string
	examples := examplesOf(text)
	if len(examples) < 4 {
		r.t.Fatalf("the document has only %d commands", len(examples))
	}
	for _, e := range examples {
		command, shown := waits.Replace(e.command), e.shown
		h := hosts[strings.TrimSuffix(e.prompt, "#")]
		switch {
		case e.prompt == "$":
			r.compare(command, shown, r.typed(command, strings.Count(shown, "\n")))
		case h == nil:
		case command == "kvctl status":
			h.waitFor(command, regexp.MustCompile(`\d of 3 voters are up`).FindString(shown))
		case strings.HasPrefix(command, "kvd cluster create"):
			join = joinCommand.FindString(h.run(command))
		case joinCommand.MatchString(command):
			h.run(join)
		default:
			r.compare(command, shown, h.run("export KVCTL_COMMAND_TIMEOUT=1m; "+command))
		}
	}
}

// typed runs a command as the ordinary user. It interrupts an endless command after some lines.
func (r reader) typed(command string, lines int) string {
	r.t.Helper()
	if endless, found := strings.CutSuffix(command, "# until Ctrl-C"); found {
		command = fmt.Sprintf("head -n %d <(exec %s); kill $!", lines, endless)
	}
	return r.run(asReader("export KVCTL_COMMAND_TIMEOUT=1m ETCDCTL_COMMAND_TIMEOUT=1m; " + command))
}

// compare checks a command's output, unless the document abridges it.
func (r reader) compare(command, shown, got string) {
	r.t.Helper()
	abridged := strings.Contains(shown, "...")
	if !abridged && strings.Join(strings.Fields(got), " ") != strings.Join(strings.Fields(shown), " ") {
		r.t.Fatalf("%s\n--- the text shows\n%s\n--- it prints\n%s", command, shown, got)
	}
}
