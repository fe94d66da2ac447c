package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/internal/base/terminal"
)

// Streams holds the standard streams of a process.
type Streams struct {
	In        io.Reader
	Out, Errs io.Writer
	Terminal  bool // Errs is a terminal
}

// InterruptContext returns a context that SIGINT and SIGTERM cancel.
func InterruptContext() (context.Context, context.CancelFunc) {
	return signal.NotifyContext(context.Background(), syscall.SIGINT, syscall.SIGTERM)
}

// Execute runs the subcommand of root that args name. If args cannot be parsed, it prints the
// reason and returns false. It prints a short usage line instead of the full help, so that the
// reason stays on the screen.
func Execute(root *cobra.Command, args []string, s Streams) bool {
	root.SetArgs(args)
	root.SetIn(s.In)
	root.SetOut(s.Out)
	root.SetErr(s.Errs)
	wrapHelpOf(root)
	cmd, err := misplacedFlag(root, args)
	if err == nil {
		cmd, err = unknownCommand(root, args)
	}
	if err == nil {
		cmd, err = root.ExecuteC()
	}
	if err == nil {
		return true
	}
	fmt.Fprintln(s.Errs, "Error:", err)
	if hint := hintFor(cmd, args, err, s.Terminal); hint != "" {
		fmt.Fprintln(s.Errs, "Hint:", terminal.EscapeControls(hint, ""))
	}
	if !strings.HasPrefix(err.Error(), "unknown command") {
		fmt.Fprintln(s.Errs, "Usage:", cmd.UseLine())
	}
	fmt.Fprintf(s.Errs, "Run '%s --help' for usage.\n", cmd.CommandPath())
	return false
}

// hintFor suggests a corrected command line for one that could not be parsed.
func hintFor(cmd *cobra.Command, args []string, err error, terminal bool) string {
	if hint := Redirect(cmd.Root().Name(), args, terminal); hint != "" || !terminal {
		return hint
	}
	var unknown *pflag.NotExistError
	var malformed *pflag.InvalidSyntaxError
	if errors.As(err, &unknown) || errors.As(err, &malformed) {
		return flagHint(cmd, args)
	}
	return AsError(err).Hint
}

// OneOf returns a shell completion function for a flag with a fixed set of values.
func OneOf(words ...string) cobra.CompletionFunc {
	return func(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
		return words, cobra.ShellCompDirectiveDefault
	}
}
