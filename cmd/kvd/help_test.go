package main

import (
	"flag"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/config"
	"kvd/internal/testkit"
	"kvd/internal/testkit/jsonoutput"
	"kvd/internal/testkit/markdown"
)

func helpOf(t *testing.T, args ...string) string {
	t.Helper()
	out, errs, status := runInProcess(args...)
	if status != 0 {
		t.Fatalf("%q: status %d: %s", args, status, errs)
	}
	return out
}

func TestShortHelpFitsOnTwoScreens(t *testing.T) {
	help := helpOf(t, "--help")
	if n := strings.Count(help, "\n"); n > 60 {
		t.Errorf("the help has %d lines", n)
	}
	for line := range strings.SplitSeq(help, "\n") {
		if utf8.RuneCountInString(line) > 80 {
			t.Errorf("too long: %s", line)
		}
	}
	testkit.Contains(t, help, `"kvd --help-all"`)
	for _, c := range subcommands() {
		if c.name != "gen-man" {
			testkit.Contains(t, help, "\n  "+c.name+" ")
		}
	}
	for _, m := range regexp.MustCompile(`(?m)^ +--([\w-]+)`).FindAllStringSubmatch(help, -1) {
		if m[1] != "help-all" && m[1] != "version" && !slices.ContainsFunc(config.Flags(), func(f config.Flag) bool { return f.Name == m[1] }) {
			t.Errorf("--%s is not a flag of the daemon", m[1])
		}
	}
}

func TestFullHelpListsEveryFlag(t *testing.T) {
	help := helpOf(t, "--help-all")
	testkit.Contains(t, help, "\n  kvd snapshot restore ")
	for _, f := range config.Flags() {
		testkit.Contains(t, help, "\n  --"+f.Name+" ")
	}
}

func TestHelpOfEveryCommandIsWrapped(t *testing.T) {
	copied := regexp.MustCompile(`^ +(\w+=\S+ )*(kvd|kvctl|systemctl|#|--\S+ '.*'$|--\S+ \S+( --\S+ \S+)*( \\)?$)`) // synopses, examples and default values
	check := func(args ...string) {
		for line := range strings.SplitSeq(helpOf(t, args...), "\n") {
			if utf8.RuneCountInString(line) > cli.HelpWidth && !copied.MatchString(line) {
				t.Errorf("%q: too long: %s", args, line)
			}
		}
	}
	check("--help-all")
	var walk func(cmd *cobra.Command)
	walk = func(cmd *cobra.Command) {
		check(append(strings.Fields(cmd.CommandPath())[1:], "--help")...)
		for _, sub := range cmd.Commands() {
			walk(sub)
		}
	}
	walk(newRootCommand(newTool(nil, nil)))
}

func TestMemberAndConfigHelpHasTheCommonLayout(t *testing.T) {
	for _, line := range []string{"member --help", "member help", "member rejoin -h", "config -h", "config check --help", "config explain --json -help", "help config"} {
		args := strings.Fields(line)
		help := helpOf(t, args...)
		testkit.Contains(t, help, "\n\nUsage:\n  kvd ", "\n\nFlags:\n", `"kvd --help-all"`)
		if strings.Contains(help, "--listen-client-urls") {
			t.Errorf("%s lists the daemon's flags", line)
		}
	}
}

// pages writes the man pages and returns them by name.
func pages(t *testing.T) map[string]string {
	t.Helper()
	dir := t.TempDir()
	if code := run([]string{"gen-man", dir}, os.Stdout, os.Stderr); code != 0 {
		t.Fatalf("status %d", code)
	}
	all := map[string]string{}
	for _, name := range []string{"kvd.8", "kvd.toml.5"} {
		b := testkit.Value(os.ReadFile(filepath.Join(dir, name)))(t)
		all[name] = string(b)
	}
	return all
}

func TestManPagesListEveryOptionAndSubcommand(t *testing.T) {
	all := pages(t)
	for _, f := range config.Flags() {
		if name := `\fB\-\-` + strings.ReplaceAll(f.Name, "-", `\-`); !strings.Contains(all["kvd.8"], name) {
			t.Errorf("kvd(8) lacks --%s", f.Name)
		}
	}
	testkit.Contains(t, all["kvd.8"], `kvd snapshot status <filename>`, `kvd config check|explain`, `kvd member rejoin`, `\-\-config\-file VALUE`, ".TP\n\\fB78\\fR\n")
	testkit.Contains(t, all["kvd.toml.5"], `\fBlisten\-client\-urls = ["http://localhost:2379"]\fR`, "; reloadable.", ".SH \"SECURITY\"")
	if strings.Contains(all["kvd.toml.5"], `\fBconfig\-file`) {
		t.Error("kvd.toml(5) has an option that cannot be in the file")
	}
	if strings.Contains(all["kvd.8"], "gen\\-man") {
		t.Error("kvd(8) shows a hidden command")
	}
}

func TestManPagesRenderWithoutWarnings(t *testing.T) {
	groff, err := exec.LookPath("groff")
	if err != nil {
		t.Skip("the test needs groff")
	}
	for name, page := range pages(t) {
		cmd := exec.CommandContext(t.Context(), groff, "-man", "-Tascii", "-ww", "-z")
		cmd.Stdin = strings.NewReader(page)
		if out, err := cmd.CombinedOutput(); err != nil || len(out) > 0 {
			t.Errorf("%s: %v\n%s", name, err, out)
		}
	}
}

func TestCommandLinesAreCompleted(t *testing.T) {
	for _, c := range []struct {
		args []string
		want []string
	}{
		{[]string{"--listen-c"}, []string{"--listen-client-urls", "--listen-client-http-urls"}},
		{[]string{"--initial-cluster-state", ""}, []string{"new", "existing"}},
		{[]string{"conf"}, []string{"config"}},
		{[]string{"config", ""}, []string{"check", "explain"}},
		{[]string{"config", "check", "--data"}, []string{"--data-dir"}},
		{[]string{"member", ""}, []string{"rejoin"}},
	} {
		status, output := runToExit(t, nil, append([]string{"__complete"}, c.args...)...)
		if status != 0 {
			t.Errorf("%q: status %d", c.args, status)
		}
		testkit.Contains(t, output, c.want...)
	}
	for shell, part := range map[string]string{"bash": "__start_kvd", "zsh": "#compdef kvd", "fish": "complete -c kvd"} {
		status, output := runToExit(t, nil, "completion", shell)
		if status != 0 || !strings.Contains(output, part) {
			t.Errorf("%s: status %d, no %q", shell, status, part)
		}
	}
}

//go:generate go test -run ^TestTheReferenceIsCurrent$ -update .

var update = flag.Bool("update", false, "write the generated files")

func TestTheReferenceIsCurrent(t *testing.T) {
	const file = "../../docs/reference/commands.md"
	page := testkit.Value(os.ReadFile(file))(t)
	var chapter strings.Builder
	markdown.Chapter(&chapter, newRootCommand(newTool(io.Discard, io.Discard)), 2)
	want := testkit.Value(markdown.Fill(string(page), "kvd", chapter.String()))(t)
	want = testkit.Value(markdown.Fill(want, "kvd-json", jsonoutput.Table(jsonRows())))(t)
	if *update {
		testkit.Must(t, os.WriteFile(file, []byte(want), 0o644))
	} else if want != string(page) {
		t.Errorf("%s is not current; run go generate ./cmd/kvd", file)
	}
}
