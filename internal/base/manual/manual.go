// Package manual renders a cobra command tree as man pages, using the same texts as --help. It has no
// knowledge of individual commands. The generator of the command reference selects and splits the
// texts with the same functions.
package manual

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/internal/base/roff"
)

// manSection is the man page section for commands.
const manSection = 1

// WriteAll writes a man page for root and for each of its subcommands to dir. Each file is named
// after the command's path, with dashes for spaces, as in kvctl-member-add.1.
func WriteAll(dir string, root *cobra.Command) error {
	for _, cmd := range Commands(root) {
		name := fmt.Sprintf("%s.%d", PageName(cmd), manSection)
		if err := os.WriteFile(filepath.Join(dir, name), []byte(manPage(cmd)), 0o644); err != nil {
			return fmt.Errorf("write the man pages: %w", err)
		}
	}
	return nil
}

// Commands returns root and all its visible subcommands, sorted by path.
func Commands(root *cobra.Command) []*cobra.Command {
	all := []*cobra.Command{root}
	for _, cmd := range sorted(root) {
		all = append(all, Commands(cmd)...)
	}
	return all
}

func sorted(cmd *cobra.Command) (shown []*cobra.Command) {
	for _, sub := range cmd.Commands() {
		if sub.IsAvailableCommand() && sub.Name() != "help" {
			shown = append(shown, sub)
		}
	}
	slices.SortFunc(shown, func(a, b *cobra.Command) int { return cmp.Compare(a.Name(), b.Name()) })
	return shown
}

// PageName returns a command's path with dashes for spaces.
func PageName(cmd *cobra.Command) string { return strings.ReplaceAll(cmd.CommandPath(), " ", "-") }

// Description returns a command's long description, or its summary if it has none.
func Description(cmd *cobra.Command) string {
	return strings.TrimSpace(cmp.Or(cmd.Long, cmd.Short+"."))
}

// Flags returns the flags to document for a command: its own and its inherited flags, unless they
// are hidden. For the root, it returns all global flags, including hidden ones.
func Flags(cmd *cobra.Command) (shown []*pflag.Flag) {
	keep := func(hidden bool) func(*pflag.Flag) {
		return func(f *pflag.Flag) {
			if f.Name != "help" && (hidden || !f.Hidden) {
				shown = append(shown, f)
			}
		}
	}
	if !cmd.HasParent() {
		cmd.PersistentFlags().VisitAll(keep(true))
		return shown
	}
	cmd.LocalFlags().VisitAll(keep(false))
	cmd.InheritedFlags().VisitAll(keep(false))
	return shown
}

// Signature returns a flag's synopsis, such as "-w, --write-out string".
func Signature(f *pflag.Flag) string {
	kind, _ := pflag.UnquoteUsage(f)
	text := "--" + f.Name
	if f.Shorthand != "" {
		text = "-" + f.Shorthand + ", " + text
	}
	return strings.TrimSpace(text + " " + kind)
}

// FlagDescription returns a flag's help text, with its default unless that is a zero value.
func FlagDescription(f *pflag.Flag) string {
	_, usage := pflag.UnquoteUsage(f)
	switch f.DefValue {
	case "", "0", "0s", "false", "[]":
		return usage
	}
	return fmt.Sprintf("%s (default %s)", usage, f.DefValue)
}

// A Block is either a paragraph or preformatted text.
type Block struct {
	lines    []string
	Verbatim bool
}

// Text returns the lines of the block.
func (b Block) Text() string { return strings.Join(b.lines, "\n") }

// Blocks splits a help text at blank lines. Examples and tables, recognized by a prompt,
// indentation or columns, become verbatim blocks.
func Blocks(text string) (all []Block) {
	inHereDocument := false // an example's input, up to END, may contain blank lines
	for part := range strings.SplitSeq(strings.TrimSpace(text), "\n\n") {
		part = strings.Trim(part, "\n")
		if part == "" {
			continue
		}
		b := Block{lines: strings.Split(part, "\n"), Verbatim: inHereDocument}
		for _, line := range b.lines {
			if strings.HasSuffix(line, "<<END") || line == "END" {
				inHereDocument = line != "END"
			}
			indented := strings.HasPrefix(line, "  ")
			hasColumns := strings.Contains(strings.TrimSpace(line), "   ")
			if strings.HasPrefix(line, "$ ") || indented || hasColumns {
				b.Verbatim = true
			}
		}
		if n := len(all); b.Verbatim && n > 0 && all[n-1].Verbatim {
			all[n-1].lines = append(append(all[n-1].lines, ""), b.lines...)
			continue
		}
		all = append(all, b)
	}
	return all
}

// manPage returns a command's man page.
func manPage(cmd *cobra.Command) string {
	p := &roff.Page{}
	p.Title(strings.ToUpper(PageName(cmd)), manSection, "")
	p.Section("NAME", roff.Escape(PageName(cmd)+" - "+lowerFirst(strings.TrimSuffix(cmd.Short, "."))))
	p.Section("SYNOPSIS", ".nf\n"+roff.Bold(cmd.UseLine())+"\n.fi")
	textSection(p, "DESCRIPTION", Description(cmd))
	if shown := Flags(cmd); len(shown) > 0 {
		p.Section("OPTIONS", "")
		for _, f := range shown {
			p.Item(Signature(f), FlagDescription(f))
		}
	}
	if subs := sorted(cmd); len(subs) > 0 {
		p.Section("COMMANDS", "")
		for _, sub := range subs {
			p.Tagged(reference(sub), sub.Short)
		}
	}
	if cmd.Example != "" {
		textSection(p, "EXAMPLES", Dedent(cmd.Example))
	}
	if cmd.HasParent() {
		related := reference(cmd.Parent())
		if cmd.Root() != cmd.Parent() {
			related += ", " + reference(cmd.Root())
		}
		p.Section("SEE ALSO", related)
	}
	return p.String()
}

// reference returns the markup that refers to a command's man page.
func reference(cmd *cobra.Command) string {
	return fmt.Sprintf("%s(%d)", roff.Bold(PageName(cmd)), manSection)
}

// textSection writes a help text as a section.
func textSection(p *roff.Page, title, text string) {
	all := Blocks(text)
	first := ""
	if len(all) > 0 && !all[0].Verbatim {
		first = roff.Escape(all[0].Text())
		all = all[1:]
	}
	p.Section(title, first)
	for _, b := range all {
		if b.Verbatim {
			p.Verbatim(b.Text())
		} else {
			p.Paragraph(roff.Escape(b.Text()))
		}
	}
}

// Dedent removes the two-space indentation that cobra uses for examples, and adds a shell prompt to
// each command so that Blocks treats it as verbatim.
func Dedent(text string) string {
	lines := strings.Split(strings.Trim(text, "\n"), "\n")
	for i, line := range lines {
		lines[i] = strings.TrimPrefix(line, "  ")
		marked := strings.HasPrefix(lines[i], "$ ") || strings.HasPrefix(lines[i], "#")
		continued := strings.HasPrefix(line, "   ")
		if lines[i] != "" && !marked && !continued {
			lines[i] = "$ " + lines[i]
		}
	}
	return strings.Join(lines, "\n")
}

func lowerFirst(text string) string {
	if len(text) > 1 && text[1] >= 'a' && text[1] <= 'z' {
		return strings.ToLower(text[:1]) + text[1:]
	}
	return text
}
