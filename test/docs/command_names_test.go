package docs

import (
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

// called matches an invocation of kvd or kvctl in code, from the start of a command to its end.
var called = regexp.MustCompile(`(?:^\s*|[|;&($#] *|sudo |/|=\S+ )(kvctl|kvd)((?: +[^ |;&>#)]+)+)`)

// word is a command or a plain argument; a name in capitals stands for something.
var word = regexp.MustCompile(`^[a-z][a-z0-9-]*$`)

// A call is what a document has its reader type.
type call struct {
	program string
	words   []string // commands, and plain arguments behind them
	flags   []string
}

// calls reads them out of the code of a document.
func calls(text string) (all []call) {
	for _, c := range code(text) {
		for _, found := range called.FindAllStringSubmatch(c, -1) {
			all = append(all, parse(found[1], strings.Fields(found[2])))
		}
	}
	return all
}

// code returns the lines of a document's blocks of code, and what stands between backticks.
func code(text string) (all []string) {
	fenced := false
	for line := range strings.Lines(text) {
		line = strings.TrimRight(line, "\n")
		if strings.HasPrefix(strings.TrimSpace(line), "```") {
			fenced = !fenced
			continue
		}
		if fenced {
			all = append(all, line)
			continue
		}
		for i, part := range strings.Split(line, "`") {
			if i%2 == 1 {
				all = append(all, part)
			}
		}
	}
	return all
}

func parse(program string, args []string) call {
	c := call{program: program}
	plain := true
	for _, arg := range args {
		if name, _, _ := strings.Cut(arg, "="); strings.HasPrefix(name, "--") && len(name) > 2 {
			c.flags, plain = append(c.flags, name), false
			continue
		}
		if plain = plain && word.MatchString(arg); plain {
			c.words = append(c.words, arg)
		}
	}
	return c
}

func TestDocumentedCommandsExist(t *testing.T) {
	t.Parallel()
	root := filepath.Join("..", "..")
	documents := manual(t)
	for _, name := range []string{"README.md", "CONTRIBUTING.md", "SECURITY.md", "CHANGELOG.md"} {
		documents = append(documents, filepath.Join(root, name))
	}
	known := map[string]string{} // by the command's words, what its help says
	tried := 0
	for _, path := range documents {
		text := testkit.Read(t, path)
		if filepath.Base(path) == "CHANGELOG.md" { // The entries of earlier releases describe the commands of their time.
			text = strings.Split(text, "\n## ")[1]
		}
		for _, c := range calls(text) {
			tried++
			line := strings.Join(slices.Concat([]string{c.program}, c.words), " ")
			if _, asked := known[line]; !asked {
				help, err := exec.CommandContext(t.Context(), filepath.Join(root, "bin", c.program), append(slices.Clone(c.words), "--help")...).CombinedOutput()
				if err != nil {
					t.Errorf("%s: %s: %v\n%.300s", path, line, err, help)
				}
				known[line] = string(help)
			}
			for _, flag := range c.flags {
				if !strings.Contains(known[line], flag) && !strings.Contains(options(t, root, c.program), flag) {
					t.Errorf("%s: %s has no %s", path, line, flag)
				}
			}
		}
	}
	t.Log(tried, "commands")
	if tried < 100 {
		t.Errorf("only %d commands were found", tried)
	}
}

// options returns the options that all subcommands of a binary accept.
func options(t *testing.T, root, program string) string {
	t.Helper()
	arg := map[string]string{"kvctl": "options", "kvd": "--help-all"}[program]
	out, err := exec.CommandContext(t.Context(), filepath.Join(root, "bin", program), arg).CombinedOutput()
	if err != nil {
		t.Fatalf("%s %s: %v", program, arg, err)
	}
	return string(out)
}
