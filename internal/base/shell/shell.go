// Package shell formats the commands that messages suggest.
package shell

import (
	"slices"
	"strings"

	"kvd/internal/base/terminal"
)

// Quote joins words into a command line, quoting them so that a shell splits it into the same
// words.
func Quote(words ...string) string {
	quoted := slices.Clone(words)
	for i, word := range words {
		if escaped := terminal.EscapeControls(word, "\n\t"); escaped != word { // A terminal would not show the word as it is.
			quoted[i] = "$'" + terminal.EscapeControls(strings.NewReplacer(`\`, `\\`, "'", `\'`).Replace(word), "") + "'"
		} else if word == "" || strings.ContainsAny(word, " \t\n!\"#$&'()*;<>?[\\]^`{|}~") {
			quoted[i] = "'" + strings.ReplaceAll(word, "'", `'\''`) + "'"
		}
	}
	return strings.Join(quoted, " ")
}

// Cite is like Quote, but also puts the command in quotation marks for use within a sentence.
func Cite(words ...string) string {
	command := Quote(words...)
	if strings.Contains(command, "'") {
		return `"` + command + `"`
	}
	return "'" + command + "'"
}
