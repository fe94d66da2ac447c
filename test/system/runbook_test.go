package system

import (
	"cmp"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// runbook is docs/guides/disaster-recovery.md: its blocks of commands, by the headings above them.
type runbook struct {
	blocks map[string][]string // "section" or "section/subsection": the lines of each block

	mu     sync.Mutex
	tested map[string]bool // by "heading: line"
}

func readRunbook(t *testing.T) *runbook {
	t.Helper()
	text := testkit.Value(os.ReadFile("../../docs/guides/disaster-recovery.md"))(t)
	r := &runbook{blocks: map[string][]string{}, tested: map[string]bool{}}
	var section, where string
	fenced := false
	for line := range strings.SplitSeq(string(text), "\n") {
		switch marks, title, _ := strings.Cut(line, " "); {
		case line == "```":
			fenced = !fenced
		case fenced:
			r.blocks[where] = append(r.blocks[where], line)
		case marks == "#" || marks == "##":
			section, where = title, title
		case marks == "###":
			where = section + "/" + title
		}
	}
	return r
}

// untested returns the commands that no test has run, each with its heading.
func (r *runbook) untested() (commands []string) {
	for where, block := range r.blocks {
		for _, line := range block {
			if !r.tested[where+": "+line] {
				commands = append(commands, where+": "+line)
			}
		}
	}
	slices.Sort(commands)
	return commands
}

var token = regexp.MustCompile(`kvd1-\S+`)

// A clusterKind is how a cluster was set up. In the guide, a comment marks each command that applies to only one.
type clusterKind string

const (
	builtinCA    clusterKind = "built-in CA"
	staticConfig clusterKind = "static configuration"
)

// commands returns the lines that apply to this kind of cluster, without their comments. It repeats a line with
// the prompt "others#" for host2 and host3.
func (kind clusterKind) commands(block []string) (lines []string) {
	for _, line := range block {
		line, only, isMarked := strings.Cut(line, "  # ")
		if isMarked && clusterKind(only) != kind {
			continue
		}
		line = strings.TrimSpace(line)
		if command, found := strings.CutPrefix(line, "others# "); found {
			lines = append(lines, "host2# "+command, "host3# "+command)
		} else {
			lines = append(lines, line)
		}
	}
	return lines
}

// TestEveryRecoveryTakesOneCommandPerHost checks the promise at the top of the guide.
func TestEveryRecoveryTakesOneCommandPerHost(t *testing.T) {
	t.Parallel()
	for where, block := range readRunbook(t).blocks {
		if strings.Contains(where, "etcd") {
			continue
		}
		for _, kind := range []clusterKind{builtinCA, staticConfig} {
			seen := map[string]bool{}
			for _, line := range kind.commands(block) {
				name, command, _ := strings.Cut(line, "# ")
				command = strings.TrimPrefix(command, "echo TOKEN | ")
				if seen[name] || name == "each" || !strings.HasPrefix(command, "kv") || strings.ContainsAny(command, "|;&$>") {
					t.Errorf("%s: %q is not the only command on its host, or not a plain kvd or kvctl command", where, line)
				}
				seen[name] = true
			}
		}
	}
}

// commands returns the lines below a heading that apply to the site, and records that a test has run them.
func (s *site) commands(where string) []string {
	s.hosts[0].t.Helper()
	lines := s.kind.commands(s.book.blocks[where])
	if len(lines) == 0 {
		s.hosts[0].t.Fatalf("docs/guides/disaster-recovery.md has no commands below %q", where)
	}
	s.book.mu.Lock()
	defer s.book.mu.Unlock()
	for _, line := range s.book.blocks[where] {
		if s.kind.commands([]string{line}) != nil {
			s.book.tested[where+": "+line] = true
		}
	}
	return lines
}

// follow runs the commands below a heading and returns their output.
func (s *site) follow(where string) string {
	s.hosts[0].t.Helper()
	if strings.Contains(where, "etcd") {
		return s.runLines(s.commands(where))
	}
	return s.runWithSlips(s.commands(where))
}

// rejoin follows "Rejoin a host" on h, with the help of a running member.
func (s *site) rejoin(h, member *host) {
	h.t.Helper()
	roles := strings.NewReplacer("host3#", h.name+"#", "host1#", member.name+"#", "10.0.0.1", member.address())
	s.runWithSlips(lines(roles.Replace(strings.Join(s.commands("Rejoin a host"), "\n"))))
}

// expand splits a line into its hosts and its command, and fills in the placeholders. The prompt
// "each#" means the hosts in each.
func (s *site) expand(line string, each []*host) (on []*host, command string) {
	name, command, _ := strings.Cut(line, "# ")
	command = strings.ReplaceAll(command, "TOKEN", cmp.Or(s.token, "TOKEN"))
	if name == "each" {
		return each, command
	}
	return []*host{s.hosts[slices.IndexFunc(s.hosts, func(h *host) bool { return h.name == name })]}, command
}

// runLines runs each line on the hosts that it names, and returns the output. It confirms every
// prompt, and every command must succeed.
func (s *site) runLines(lines []string, each ...*host) (output string) {
	s.hosts[0].t.Helper()
	for _, line := range lines {
		on, command := s.expand(line, each)
		for _, h := range on {
			printed := h.runOnTerminal(command)
			s.token = cmp.Or(token.FindString(printed), s.token)
			output += printed + "\n"
		}
	}
	return output
}

// runWithSlips is like runLines, but also makes an operator's mistakes. It types a command before the
// first step, a second time, on the other hosts, and once more after a write at the end. A slip may
// fail, and the caller's checkServing shows whether it was harmless. Without KVD_TEST_SLIPS, only
// "kvd cluster recover" slips.
func (s *site) runWithSlips(lines []string) (output string) {
	s.hosts[0].t.Helper()
	all := os.Getenv("KVD_TEST_SLIPS") != ""
	slips := func(line string) bool { return all || strings.Contains(line, "kvd cluster recover") }
	done := map[string]bool{} // the commands that a slip has already completed, by host
	slip := func(line string, hosts ...*host) {
		on, command := s.expand(line, nil)
		if hosts == nil {
			hosts = on
		}
		for _, h := range hosts {
			printed, status := h.tryOnTerminal(command)
			h.t.Logf("slip: %s# %s: status %d\n%s", h.name, command, status, printed)
			done[h.name+command] = done[h.name+command] || status == 0
			if strings.Contains(printed, "the token is used up") { // A wrong host has used it. The message says what to do.
				first, _ := s.expand(lines[0], nil)
				s.token = token.FindString(first[0].run("kvctl cluster invite"))
			}
		}
	}
	for _, line := range lines[1:] {
		if slips(line) {
			slip(line)
		}
	}
	for _, line := range lines {
		on, command := s.expand(line, nil)
		if !done[on[0].name+command] {
			output += s.runLines([]string{line})
		}
		if slips(line) {
			slip(line)
			slip(line, slices.DeleteFunc(slices.Clone(s.hosts), func(h *host) bool { return h == on[0] })...)
		}
	}
	for _, line := range lines {
		if slips(line) && (strings.Contains(line, "# kvd ") || strings.Contains(line, "| kvd ")) {
			s.write()
			slip(line)
		}
	}
	return output
}

// tryOnTerminal runs a command on a terminal and confirms its prompt.
func (h *host) tryOnTerminal(command string) (output string, status int) {
	h.t.Helper()
	h.write("/root/typed", command+"\n")
	return h.try("echo yes | TERM=dumb script -qec 'stty cols 400; sh /root/typed' /dev/null")
}

// runOnTerminal runs a command on a terminal, which must succeed. It repeats a membership change that the
// cluster rejects because the previous one was too recent.
func (h *host) runOnTerminal(command string) string {
	h.t.Helper()
	for deadline := time.Now().Add(waitTimeout); ; time.Sleep(500 * time.Millisecond) {
		out, status := h.tryOnTerminal(command)
		if status == 0 {
			return out
		}
		if !strings.Contains(out, "unhealthy cluster") || time.Now().After(deadline) {
			h.t.Fatalf("%s# %s: status %d\n%s", h.name, command, status, out)
		}
	}
}

func lines(text string) []string { return strings.Split(strings.TrimSpace(text), "\n") }
