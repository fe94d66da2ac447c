// Package cli holds the command-line code that kvd and kvctl share: exit codes, argument checks,
// help and output formats. It opens no files.
package cli

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os/signal"
	"strings"
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/internal/base/bounded"
	"kvd/internal/base/terminal"
)

// These exit codes match those of etcdctl and etcdutl. Scripts use them to tell, for example, an
// invalid argument from an unreachable server.
const (
	ExitError         = 1   // the request was rejected, or the command line could not be parsed
	ExitBadConnection = 2   // no usable connection; also any failed lease query
	ExitInvalidInput  = 3   // invalid standard input for txn or watch
	ExitBadFeature    = 4   // an unsupported value for a known flag
	ExitInterrupted   = 5   // a stream or download was interrupted
	ExitIO            = 6   // the output could not be written
	ExitBadArgs       = 128 // invalid arguments
)

// Error is an error that carries the exit code of the process.
type Error struct {
	Code int
	Err  error  // nil if the error has already been printed
	Hint string // the remedy; shown only on a terminal
}

// Error implements error.
func (e *Error) Error() string {
	if e.Err == nil {
		return fmt.Sprintf("exit status %d", e.Code)
	}
	return e.Err.Error()
}

// Unwrap returns the error without its exit code.
func (e *Error) Unwrap() error { return e.Err }

// Fail wraps err with an exit code.
func Fail(code int, err error) error { return &Error{Code: code, Err: err} }

// Failf formats an error and wraps it with an exit code.
func Failf(code int, format string, args ...any) error {
	return &Error{Code: code, Err: fmt.Errorf(format, args...)}
}

// AsError returns the Error in err's chain. If there is none, it wraps err with ExitError.
func AsError(err error) *Error {
	e := &Error{Code: ExitError, Err: err}
	errors.As(err, &e)
	return e
}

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
	return cobra.FixedCompletions(words, cobra.ShellCompDirectiveDefault)
}

// Formats returns the values of --write-out.
func Formats() []string { return []string{"fields", "json", "protobuf", "simple", "table"} }

// UnsupportedFormat returns the error for an output format that a command does not have.
func UnsupportedFormat(format string) error {
	return Failf(ExitBadFeature, "%s not supported as output format", format)
}

// Version is the JSON output of "version".
type Version struct {
	Version string `json:"version"`
	Commit  string `json:"commit"`
	Etcd    string `json:"etcd_version"`
}

// Ask prints a prompt and returns the line that the user types. The end of the input is not an error.
func Ask(ctx context.Context, in io.Reader, out io.Writer, prompt string) (string, error) {
	fmt.Fprint(out, prompt)
	line, err := UntilDone(ctx, func() (string, error) { return bounded.ReadLine(bufio.NewReader(in), bounded.ReplyBytes) })
	if errors.Is(err, io.EOF) {
		fmt.Fprintln(out)
		err = nil
	}
	return strings.TrimSpace(line), err
}

// UntilDone waits until read returns or ctx is canceled. A read from standard input cannot be
// interrupted, so after a cancellation its goroutine remains until the process exits.
func UntilDone[T any](ctx context.Context, read func() (T, error)) (value T, err error) {
	type outcome struct {
		value T
		err   error
	}
	done := make(chan outcome, 1)
	go func() {
		value, err := read()
		done <- outcome{value, err}
	}()
	select {
	case o := <-done:
		return o.value, o.err
	case <-ctx.Done():
		return value, ctx.Err()
	}
}

// IsYes reports whether the reply to a [y/N] prompt is a confirmation.
func IsYes(reply string) bool {
	reply = strings.ToLower(strings.TrimSpace(reply))
	return reply == "y" || reply == "yes"
}
