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
func (t *tool) execute(args []string) int { return t.executeTree(newRootCommand(t), args) }

// executeTree is like execute, but looks the subcommand up under root.
func (t *tool) executeTree(root *cobra.Command, args []string) int {
	if !cli.Execute(root, args, cli.Streams{In: t.in, Out: t.out, Errs: t.errs, Terminal: t.terminal}) {
		return cli.AsError(t.outcome).Code
	}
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
func (t *tool) run(f func(cmd *cobra.Command, args []string) error) func(*cobra.Command, []string) {
	return func(cmd *cobra.Command, args []string) {
		t.outcome = cli.CheckPaths(cmd, args, os.Getenv)
		if t.outcome == nil {
			t.outcome = f(cmd, args)
		}
	}
}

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
func (t *tool) fileOptions() (offline.Options, error) {
	if t.timeout < 0 {
		return offline.Options{}, cli.Failf(cli.ExitBadArgs, "--timeout must not be negative, but is %v", t.timeout)
	}
	o := offline.Options{Timeout: t.timeout}
	if t.terminal {
		o.Progress = progress.Steps(terminal.Unescaped(t.errs))
	}
	return o, nil
}

// field is one line of the "fields" output format.
type field struct {
	name  string
	value any
}

// checkFormat rejects an unsupported output format before any work is done.
func (t *tool) checkFormat() error {
	switch {
	case !slices.Contains(cli.Formats(), t.format):
		return cli.Failf(cli.ExitBadFeature, "unsupported output format")
	case t.format == "protobuf":
		return cli.Failf(cli.ExitBadFeature, "protobuf not supported as output format")
	}
	return nil
}

// printRow prints a single-row result in etcdutl's format, with one write.
func (t *tool) printRow(whole any, fields []field, header, row []string) error {
	var text strings.Builder
	switch t.format {
	case "json":
		return t.writeJSON(whole)
	case "simple":
		fmt.Fprintln(&text, strings.Join(row, ", "))
	case "fields":
		for _, f := range fields {
			fmt.Fprintf(&text, "%q : %v\n", f.name, f.value)
		}
	case "table":
		if err := table.Write(&text, header, [][]string{row}); err != nil {
			return err
		}
	}
	return t.write(text.String())
}

// writeJSON writes a line of JSON to standard output.
func (t *tool) writeJSON(v any) error {
	line, err := json.Marshal(v)
	if err != nil {
		return err
	}
	return t.write(string(line) + "\n")
}

// write writes text to standard output. It returns an error with the exit code ExitIO on failure.
func (t *tool) write(text string) error {
	if _, err := io.WriteString(t.out, text); err != nil {
		return &cli.Error{Code: cli.ExitIO, Err: err}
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
