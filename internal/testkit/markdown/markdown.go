// Package markdown generates the command reference from the help texts. The tests of kvd and kvctl
// use it to check and update docs/reference/commands.md.
package markdown

import (
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"

	"kvd/internal/base/manual"
)

// Chapter writes a reference chapter for root and its subcommands: a summary table, followed by
// each command's description and flags. depth is the level of the chapter's heading.
func Chapter(w io.Writer, root *cobra.Command, depth int) {
	heading := func(more int, text string) {
		fmt.Fprintf(w, "\n%s %s\n", strings.Repeat("#", depth+more), text)
	}
	heading(0, root.Name())
	fmt.Fprintf(w, "\n%s\n\n| Command | Description |\n| --- | --- |\n", prose(manual.Description(root)))
	all := manual.Commands(root)[1:]
	for _, cmd := range all {
		if !cmd.HasSubCommands() {
			name := strings.TrimPrefix(cmd.CommandPath(), root.Name()+" ")
			fmt.Fprintf(w, "| [`%s`](#%s) | %s |\n", name, manual.PageName(cmd), cell(cmd.Short))
		}
	}
	if shown := manual.Flags(root); len(shown) > 0 {
		heading(1, "Options of all commands")
		options(w, root)
	}
	for _, cmd := range all {
		heading(1, cmd.CommandPath())
		if !cmd.HasSubCommands() {
			fmt.Fprintf(w, "\n```\n%s\n```\n", cmd.UseLine())
		}
		fmt.Fprintf(w, "\n%s\n", prose(manual.Description(cmd)))
		if cmd.Example != "" {
			fmt.Fprintf(w, "\n```\n%s\n```\n", manual.Dedent(cmd.Example))
		}
		if !cmd.HasSubCommands() && len(manual.Flags(cmd)) > 0 {
			options(w, cmd)
		}
	}
}

func options(w io.Writer, cmd *cobra.Command) {
	fmt.Fprint(w, "\n| Option | Description |\n| --- | --- |\n")
	for _, f := range manual.Flags(cmd) {
		fmt.Fprintf(w, "| `%s` | %s |\n", manual.Signature(f), cell(manual.FlagDescription(f)))
	}
}

// prose converts a help text to Markdown.
func prose(text string) string {
	var out []string
	for _, b := range manual.Blocks(text) {
		lines := b.Text()
		if b.Verbatim {
			lines = "```\n" + lines + "\n```"
		} else {
			lines = escape(lines)
		}
		out = append(out, lines)
	}
	return strings.Join(out, "\n\n")
}

// escape prevents text such as <key> and _ from being parsed as markup.
func escape(text string) string {
	return strings.NewReplacer("<", `\<`, "*", `\*`, "_", `\_`).Replace(text)
}

// cell escapes text for a table cell.
func cell(text string) string {
	return strings.NewReplacer("|", `\|`, "\n", " ").Replace(escape(text))
}

// ErrNoMarkers means that a page lacks the begin or end marker of a generated section.
var ErrNoMarkers = errors.New("the page has no markers for this section")

// Fill returns page with the content between a section's markers replaced by text:
//
//	<!-- begin NAME -->
//	<!-- end NAME -->
//
// This lets kvd and kvctl each generate their own section of one page.
func Fill(page, name, text string) (string, error) {
	begin := "<!-- begin " + name + " -->\n"
	end := "<!-- end " + name + " -->"
	before, rest, found := strings.Cut(page, begin)
	_, after, foundEnd := strings.Cut(rest, end)
	if !found || !foundEnd {
		return "", fmt.Errorf("%s: %w", name, ErrNoMarkers)
	}
	return before + begin + text + end + after, nil
}
