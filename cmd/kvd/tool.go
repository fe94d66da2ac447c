package main

import (
	"encoding/json"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/table"
	"kvd/internal/base/terminal"
	"kvd/internal/base/terminal/progress"
	"kvd/internal/bootstrap/offline"
	"kvd/internal/client/apiclient"
)

// tool holds the standard streams and the common flags for one run of a subcommand.
type tool struct {
	in       io.Reader
	out      io.Writer
	errs     io.Writer
	terminal bool // errs is a terminal
	now      func() time.Time

	isEtcdutl bool // the program was invoked under that name

	format  string
	timeout time.Duration
	outcome error // the subcommand's error, which bypasses cobra
}

func newTool(out, errs io.Writer) *tool {
	return &tool{in: os.Stdin, out: out, errs: errs, terminal: terminal.WritesToTerminal(errs), now: time.Now}
}

// execute runs the subcommand that args name and returns the exit code.
func (t *tool) execute(args []string) int {
	root := newRootCommand(t)
	if cmd, _, err := root.Find(args); err == nil && cmd.Flag("write-out") == nil {
		args, t.format = cutFormat(args)
		hasJSON := cmd.Name() == "config" || cmd.Name() == "version" // These parse their own arguments.
		if t.format != "simple" && (t.format != "json" || !hasJSON) {
			t.outcome = cli.UnsupportedFormat(t.format)
			return t.report(args)
		}
	}
	return t.executeTree(root, args)
}

// cutFormat removes -w from the arguments of a command that does not declare it. pflag cannot do
// that, because it would take the daemon's -wal-dir for this flag.
func cutFormat(args []string) (rest []string, format string) {
	for i, arg := range args {
		name, value, hasValue := strings.Cut(arg, "=")
		switch isFormat := name == "-w" || name == "--write-out"; {
		case isFormat && hasValue:
			return slices.Concat(args[:i], args[i+1:]), value
		case isFormat && i+1 < len(args):
			return slices.Concat(args[:i], args[i+2:]), args[i+1]
		}
	}
	return args, "simple"
}

// executeTree is like execute, but looks the subcommand up under root.
func (t *tool) executeTree(root *cobra.Command, args []string) int {
	if !cli.Execute(root, args, cli.Streams{In: t.in, Out: t.out, Errs: t.errs, Terminal: t.terminal}) {
		return cli.AsError(t.outcome).Code
	}
	return t.report(args)
}

// report prints the subcommand's error and hint, and returns the exit code.
func (t *tool) report(args []string) int {
	if t.outcome == nil {
		return 0
	}
	e := cli.AsError(t.outcome)
	if e.Err != nil {
		fmt.Fprintln(t.errs, "Error:", t.outcome)
	}
	// kvctl's "member list" and "check perf" parse as kvd commands, and fail only here.
	hint := cli.Redirect("kvd", args, t.terminal)
	if hint == "" && t.terminal {
		hint = e.Hint
	}
	if hint != "" {
		fmt.Fprintln(t.errs, "Hint:", hint)
	}
	return e.Code
}

// run adapts a function that returns an error to cobra's Run. It stores the error in t.outcome.
// It first rejects all output formats but the given ones. A command that names none ignores the others, as in etcdutl.
func (t *tool) run(f func(cmd *cobra.Command, args []string) error, formats ...string) func(*cobra.Command, []string) {
	return func(cmd *cobra.Command, args []string) {
		switch err := cli.CheckPaths(cmd, args, os.Getenv); {
		case err != nil:
			t.outcome = err
		case formats != nil && !slices.Contains(cli.Formats(), t.format):
			t.outcome = cli.Failf(cli.ExitBadFeature, "unsupported output format")
		case formats != nil && !slices.Contains(formats, t.format):
			t.outcome = cli.UnsupportedFormat(t.format)
		case t.timeout < 0:
			t.outcome = cli.Failf(cli.ExitBadArgs, "--timeout must not be negative, but is %v", t.timeout)
		default:
			t.outcome = f(cmd, args)
		}
	}
}

// reportFormats returns the formats of printRow and printReport.
func reportFormats() []string { return []string{"simple", "json", "fields", "table"} }

// addFileFlags adds the flags that all subcommands for offline files share.
func (t *tool) addFileFlags(cmd *cobra.Command) {
	flags := cmd.PersistentFlags()
	flags.DurationVar(&t.timeout, "timeout", 10*time.Second,
		"How long to wait for the lock on the database file; 0 waits indefinitely")
	flags.StringVarP(&t.format, "write-out", "w", "simple", "Output format: fields, json, protobuf, simple or table")
	_ = cmd.RegisterFlagCompletionFunc("write-out", // This fails only for an unknown flag.
		cli.OneOf(cli.Formats()...))
}

// fileOptions returns the options for opening files.
func (t *tool) fileOptions() offline.Options {
	o := offline.Options{Timeout: t.timeout}
	if t.terminal {
		o.Progress = progress.Steps(terminal.Unescaped(t.errs))
	}
	return o
}

// field is one line of the "fields" output format.
type field struct {
	name  string
	value any
}

// printRow prints a single-row result in etcdutl's format, with one write.
func (t *tool) printRow(whole any, fields []field, header, row []string) error {
	switch t.format {
	case "simple":
		return t.write(strings.Join(row, ", ") + "\n")
	case "table":
		return t.printReport(whole, nil, header, [][]string{row})
	}
	return t.printReport(whole, fields, nil, nil)
}

// printReport prints a summary, followed by a table if there is a header. In JSON format it prints whole instead.
func (t *tool) printReport(whole any, summary []field, header []string, rows [][]string) error {
	var text strings.Builder
	switch t.format {
	case "json":
		return t.writeJSON(whole)
	case "fields":
		for _, row := range rows {
			for i, value := range row {
				summary = append(summary, field{header[i], value})
			}
		}
		for _, f := range summary {
			fmt.Fprintf(&text, "%q : %v\n", f.name, f.value)
		}
	default:
		width := 0
		for _, f := range summary {
			width = max(width, len(f.name)+1)
		}
		for _, f := range summary {
			fmt.Fprintf(&text, "%-*s %v\n", width, f.name+":", f.value)
		}
		if header == nil {
			break
		}
		if err := table.Write(&text, header, rows); err != nil {
			return err
		}
	}
	return t.write(text.String())
}

// printOutcome prints the result of a command that otherwise reports only on standard error. It prints nothing
// without -w json, or under the name etcdutl.
func (t *tool) printOutcome(v any) error {
	if t.format != "json" || t.isEtcdutl {
		return nil
	}
	return t.writeJSON(v)
}

// writeJSON writes a line of JSON to standard output.
func (t *tool) writeJSON(v any) error {
	if err := json.NewEncoder(t.out).Encode(v); err != nil {
		return cli.Fail(cli.ExitIO, err)
	}
	return nil
}

// textOutput returns the stream for text. With -w json, that is standard error, so that no command
// can mix text into its JSON.
func (t *tool) textOutput() io.Writer {
	if t.format == "json" {
		return t.errs
	}
	return t.out
}

// write writes text to textOutput. It returns an error with the exit code ExitIO on failure.
func (t *tool) write(text string) error {
	if _, err := io.WriteString(t.textOutput(), text); err != nil {
		return cli.Fail(cli.ExitIO, err)
	}
	return nil
}

// connection holds the flags for connecting to a cluster.
type connection struct{ apiclient.Credentials }

func (c *connection) add(flags *pflag.FlagSet) {
	flags.StringVar(&c.CACert, "cacert", "", "File with the CA certificates that the endpoints are verified against")
	flags.StringVar(&c.Cert, "cert", "", "File with the TLS client certificate")
	flags.StringVar(&c.Key, "key", "", "File with the private key of the client certificate")
	flags.StringVar(&c.User, "user", "",
		"NAME[:PASSWORD] to log in with; if the password is omitted, it is read from KVD_PASSWORD")
}
