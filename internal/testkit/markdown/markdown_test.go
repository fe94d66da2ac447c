package markdown

import (
	"errors"
	"strings"
	"testing"

	"github.com/spf13/cobra"
)

func tree() *cobra.Command {
	run := func(*cobra.Command, []string) {}
	root := &cobra.Command{Use: "tool", Short: "A tool that works."}
	root.PersistentFlags().String("level", "low", "how `high`")
	_ = root.PersistentFlags().MarkHidden("level")
	root.CompletionOptions.DisableDefaultCmd = true
	group := &cobra.Command{Use: "file <subcommand>", Short: "Works on files"}
	group.PersistentFlags().Bool("all", false, "take all")
	save := &cobra.Command{
		Use: "save [options] <file>", Short: "Saves a file", Run: run,
		Long:    "Saves a file, so that\n.it is there_later.\n\n$ tool file save -- it's\n\nname   size\na      b\\c\n\nAn end.\n",
		Example: "  tool file save x\n  tool file save y",
	}
	save.Flags().IntP("times", "t", 3, "how often")
	group.AddCommand(save)
	root.AddCommand(group, &cobra.Command{Use: "secret", Hidden: true, Run: run})
	return root
}

func TestMarkdownHasEveryCommandAndOption(t *testing.T) {
	var text strings.Builder
	Chapter(&text, tree(), 2)
	for _, want := range []string{
		"\n## tool\n", "| [`file save`](#tool-file-save) | Saves a file |", "### tool file save\n",
		"| `--level high` | how high (default low) |", "| `-t, --times int` | how often (default 3) |", "| `--all` | take all |",
		"it is there\\_later.", "```\n$ tool file save -- it's\n\nname   size\na      b\\c\n```",
	} {
		if !strings.Contains(text.String(), want) {
			t.Errorf("no %q in\n%s", want, text.String())
		}
	}
	if strings.Contains(text.String(), "secret") {
		t.Error("a hidden command is shown")
	}
}

func TestFillReplacesOnlyTheMarkedSection(t *testing.T) {
	page := "a\n<!-- begin x -->\nold\n<!-- end x -->\nb\n<!-- begin y -->\n<!-- end y -->\n"
	got, err := Fill(page, "x", "new\n")
	if want := strings.Replace(page, "old", "new", 1); err != nil || got != want {
		t.Errorf("%q (%v), not %q", got, err, want)
	}
	if _, err := Fill(page, "z", "new"); !errors.Is(err, ErrNoMarkers) {
		t.Errorf("a part without a place: %v", err)
	}
}
