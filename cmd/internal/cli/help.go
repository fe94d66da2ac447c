package cli

import (
	"fmt"
	"regexp"
	"strings"
	"text/tabwriter"
	"unicode/utf8"

	"github.com/spf13/cobra"
)

const (
	// HelpWidth is the number of columns at which help is wrapped.
	HelpWidth = 80
	// maxFlagColumn is the last column in which the description of a flag may start. If a table
	// is wider, each description moves below its flag and is indented by flagIndent.
	maxFlagColumn = 38
	flagIndent    = 10
)

// wrapHelpOf makes root and its subcommands pass their help through WrapHelp.
func wrapHelpOf(root *cobra.Command) {
	help := root.HelpFunc()
	root.SetHelpFunc(func(cmd *cobra.Command, args []string) {
		out := cmd.OutOrStdout()
		var text strings.Builder
		cmd.SetOut(&text)
		help(cmd, args)
		cmd.SetOut(out)
		fmt.Fprint(out, WrapHelp(text.String()))
	})
}

// WrapHelp wraps a help text in cobra's layout at word boundaries, so that it fits in HelpWidth
// columns. It wraps paragraphs and the tables of flags, commands and terms. It leaves synopses and
// examples unchanged, because users copy them.
func WrapHelp(text string) string {
	// A row of a table is split into its first column, with padding, and its description.
	flagRow := regexp.MustCompile(`^( +-\S.*? {2,})(\S.*)$`)
	commandRow := regexp.MustCompile(`^(  \S+ +)(\S.*)$`)
	// termRow matches a table of terms in a description, but not an example with a comment.
	termRow := regexp.MustCompile(`^(  \S.{0,24}? {2,})([^\s#].*)$`)
	commandsHeading := regexp.MustCompile(`(?i)^[\w -]*\bcommands:?$`)

	var out []string
	var inCommands bool
	lines := strings.Split(withPlainSwitches(text), "\n")
	for i := 0; i < len(lines); i++ {
		line := lines[i]
		if line != "" && line[0] != ' ' {
			inCommands = commandsHeading.MatchString(line)
		}
		row := flagRow.FindStringSubmatch(line)
		if inCommands {
			row = commandRow.FindStringSubmatch(line)
		}
		switch {
		case row != nil && len(row[1]) > maxFlagColumn:
			out = append(out, strings.TrimRight(row[1], " "), WrapAfter(strings.Repeat(" ", flagIndent), row[2]))
		case utf8.RuneCountInString(line) <= HelpWidth:
			out = append(out, line)
		case row != nil:
			out = append(out, WrapAfter(row[1], row[2]))
		case termRow.MatchString(line):
			row = termRow.FindStringSubmatch(line)
			out = append(out, WrapAfter(row[1], row[2]))
		case isProse(line): // Reflow the rest of the paragraph, so that no word is left on its own line.
			for i+1 < len(lines) && isProse(lines[i+1]) && !strings.HasPrefix(lines[i+1], "- ") {
				i++
				line += " " + lines[i]
			}
			out = append(out, WrapAfter("", line))
		default:
			out = append(out, line)
		}
	}
	return strings.Join(out, "\n")
}

// withPlainSwitches removes the "[=true|false]" that pflag appends to each Boolean flag, and aligns the tables again.
func withPlainSwitches(text string) string {
	table := regexp.MustCompile(`(?m)(^ +-\S.*\n)+`)
	flagColumn := regexp.MustCompile(`(?m)^( +-\S.*?)(\[=true\|false\])? {2,}`)
	return table.ReplaceAllStringFunc(text, func(rows string) string {
		if !strings.Contains(rows, "[=true|false]") {
			return rows
		}
		var aligned strings.Builder
		w := tabwriter.NewWriter(&aligned, 0, 0, 3, ' ', 0)
		fmt.Fprint(w, flagColumn.ReplaceAllString(rows, "$1\t"))
		w.Flush() //nolint:errcheck // A strings.Builder cannot fail.
		return aligned.String()
	})
}

// isProse reports whether a line belongs to a paragraph, as opposed to an example or a table.
func isProse(line string) bool {
	return line != "" && !strings.ContainsAny(line[:1], " \t$#") && !strings.Contains(line, "   ")
}

// WrapAfter returns prefix followed by text, wrapped at HelpWidth. Continuation lines are indented
// by the length of prefix.
func WrapAfter(prefix, text string) string {
	var b strings.Builder
	b.WriteString(prefix)
	column := len(prefix)
	for i, word := range unbreakableWords(text) {
		width := utf8.RuneCountInString(word)
		switch {
		case i == 0:
		case column+1+width > HelpWidth:
			b.WriteString("\n" + strings.Repeat(" ", len(prefix)))
			column = len(prefix)
		default:
			b.WriteByte(' ')
			column++
		}
		b.WriteString(word)
		column += width
	}
	return b.String()
}

// unbreakableWords splits text where a line may break. A flag stays with the preceding word,
// because at the start of a line it would look like a new row. pflag's "(default …)" stays whole.
func unbreakableWords(text string) (words []string) {
	for word := range strings.FieldsSeq(text) {
		last := len(words) - 1
		previous := ""
		if last >= 0 {
			previous = words[last]
		}
		inDefault := strings.HasPrefix(previous, "(default") && !strings.HasPrefix(previous, "(default:") &&
			!strings.Contains(previous, ")")
		if last >= 0 && (word[0] == '-' || inDefault) {
			words[last] += " " + word
		} else {
			words = append(words, word)
		}
	}
	return words
}
