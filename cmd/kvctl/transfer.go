package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/prose"
	"kvd/internal/base/shell"
	"kvd/internal/base/terminal"
	"kvd/internal/base/terminal/progress"
	"kvd/internal/client/browse"
	"kvd/internal/client/keys"
)

// exitSearchFailed is the exit code of diff and find for any failure, because 1 is one of their results.
const exitSearchFailed = 2

func newExportCommand(p *program) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "export [options] <prefix>",
		Short: "Writes the keys with a prefix as JSON Lines",
		Long: `Writes the keys with a prefix to standard output, at one revision, with the remaining
TTLs of their leases. The prefix '' selects all keys. "kvctl import" reads the output.
A backup does not have the remaining TTLs, so with --backup, each lease has its full TTL.`,
		Example: "  kvctl export app/ > app.jsonl",
	}
	var from backupOptions
	from.bind(cmd)
	revision := cmd.Flags().Int64("rev", 0, "revision to read at (0 for the current revision)")
	return p.keyCommand(cmd, 1, func(args []string) error {
		return p.readKeys(cmd, &from, "export PREFIX", func(ctx context.Context, c keys.Cluster) error {
			if terminal.IsTerminal(p.out) {
				c.Progress = nil
			}
			exported, err := c.Export(ctx, p.out, args[0], max(*revision, 0))
			if err == nil && exported == 0 {
				p.warnf("Warning: no key has the prefix %q, so the export is empty\n", args[0])
			}
			if _, ok := errors.AsType[*os.PathError](err); ok {
				return cli.Fail(cli.ExitIO, err)
			}
			if errors.Is(err, browse.ErrCompacted) && *revision == 0 {
				return &cli.Error{
					Code: cli.ExitError, Err: err,
					Hint: "the export is incomplete; repeat it, export smaller prefixes, or retain more history",
				}
			}
			return err
		})
	})
}

// isStandardInput reports whether reading the named file consumes standard input. If that is a regular file,
// /dev/stdin opens it again at its beginning.
func isStandardInput(name string) bool {
	if name != "/dev/stdin" {
		return name == "-"
	}
	info, err := os.Stat(name)
	return err != nil || !info.Mode().IsRegular()
}

// expectFile tells askPassword about a file that the command will load.
func (p *program) expectFile(name string) {
	if isStandardInput(name) {
		p.data = &dataInput{begins: keys.BeginsFile}
	}
}

// load reads an export from a file or from standard input.
func (p *program) load(name string, rename keys.Rename) (*keys.File, error) {
	from := p.in
	if isStandardInput(name) {
		p.promptIfInteractive("Type the entries, then press Ctrl-D on an empty line.")
	} else {
		file, err := os.Open(name)
		if err != nil {
			return nil, cli.Fail(cli.ExitInvalidInput, err)
		}
		defer file.Close()
		from = file
		if info, err := file.Stat(); err == nil && info.Size() > 16<<20 {
			bar := p.bar("validating", info.Size(), progress.Bytes())
			defer bar.Clear()
			from = io.TeeReader(file, bar)
		}
	}
	f, err := keys.Load(from, rename)
	if err != nil {
		if isStandardInput(name) && p.data.password != "" {
			err = fmt.Errorf("after the line that was taken for the password (if it is data, set KVCTL_PASSWORD): %w", err)
		}
		return nil, cli.Failf(cli.ExitInvalidInput, "%s: %w", inputName(name), err)
	}
	for _, warning := range f.Warnings {
		p.warnf("Warning: %s: %s\n", inputName(name), warning)
	}
	return f, nil
}

// inputName returns the name of a file for messages.
func inputName(name string) string {
	if name == "-" {
		return "standard input"
	}
	return name
}

func newImportCommand(p *program) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "import [options] <file>",
		Short: "Writes the keys of an export, a JSON file or a .env file to the cluster",
		Long: `Reads the output of "kvctl export", "etcdctl get -w json" or "consul kv export", a JSON array
of {"key": …, "value": …}, a flat JSON object, or a .env file. The file '-' is standard input.

kvctl checks the whole file before it writes, and writes nothing if a key exists with a
different value, unless --overwrite is set. A file without keys is an error, unless it is
the export of an empty prefix.

An import is not atomic. If it is interrupted, run it again to write the remaining keys.`,
		Example: `  kvctl import app.jsonl
  kvctl import .env --dest-prefix app/ --dry-run
  kvctl export app/ | kvctl import - --prefix app/ --dest-prefix staging/app/`,
	}
	var o keys.ImportOptions
	var rename keys.Rename
	fs := cmd.Flags()
	fs.BoolVar(&o.Overwrite, "overwrite", false, "replace values that differ")
	fs.BoolVar(&o.DryRun, "dry-run", false, "list the keys that would be created (+) or overwritten (~), without changing any")
	fs.StringVar(&rename.From, "prefix", "", "import only the keys with this prefix")
	fs.StringVar(&rename.To, "dest-prefix", "", "replace --prefix with this prefix, which may be empty (default: the value of --prefix)")
	return p.keyCommand(cmd, 1, func(args []string) error {
		if !fs.Changed("dest-prefix") {
			rename.To = rename.From
		}
		p.expectFile(args[0])
		s, err := p.prepareForData(cmd, lineView{})
		if err != nil {
			return err
		}
		f, err := p.load(args[0], rename)
		if err != nil {
			return err
		}
		defer f.Close()
		if err := f.CheckContent(inputName(args[0])); err != nil {
			return cli.Fail(cli.ExitInvalidInput, err)
		}
		if err := f.CheckLeases(inputName(args[0])); err != nil {
			return cli.Fail(cli.ExitInvalidInput, err)
		}
		if f.KeysOnly {
			p.warnf("Warning: the file has no values; was it written with --keys-only?\n")
		}
		if f.DroppedFlags > 0 {
			p.warnf("Warning: ignoring the Consul flags of %s\n", prose.Plural(int(f.DroppedFlags), "key"))
		}
		return s.withKeys(func(ctx context.Context, c keys.Cluster) error { return runImport(ctx, p, c, f, o) })
	})
}

func runImport(ctx context.Context, p *program, c keys.Cluster, f *keys.File, o keys.ImportOptions) error {
	r, err := c.Import(ctx, f, o)
	p.clearProgress()
	text := fmt.Sprintf("%d created, %d overwritten, %d unchanged", r.Created, r.Overwritten, r.Unchanged)
	if r.Expired > 0 {
		text += fmt.Sprintf(", %d skipped because the lease had expired", r.Expired)
	}
	if r.Unknown > 0 {
		text += fmt.Sprintf(", %d possibly written", r.Unknown)
	}
	var list strings.Builder
	for _, d := range r.Keys {
		list.WriteString(differenceLine(d))
	}
	switch {
	case err != nil && r.Created+r.Overwritten+r.Unknown == 0:
		p.warnf("%sNo keys were written.\n", &list)
	case err != nil:
		p.warnf("The import of %s is incomplete: %s. Once the error below is resolved, run it again to continue.\n",
			prose.Plural(int(f.Keys), "key"), text)
	case o.DryRun:
		return p.print(lineView{list.String() + "Dry run: " + text + "\n", r})
	default:
		return p.print(lineView{text + "\n", r})
	}
	return err
}

// differenceLine returns a key with the mark for its kind of change.
func differenceLine(d keys.Difference) string {
	marks := map[string]string{keys.Removed: "- ", keys.Added: "+ ", keys.Changed: "~ "}
	return marks[d.Change] + browse.Escape(string(d.Key)) + "\n"
}

func newEditCommand(p *program) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "edit <key>",
		Short: "Edits the value of a key in an editor",
		Long: `Opens the value of a key in $VISUAL, $EDITOR or vi, and saves it with the same lease. If
another client has changed the key in the meantime, kvctl writes nothing and keeps your edit
in a file. If the value had no final newline, kvctl removes the one that editors add.
If the value was JSON and no longer is, kvctl saves it and prints a warning.`,
	}
	return p.keyCommand(cmd, 1, func(args []string) error {
		return p.withKeys(cmd, func(ctx context.Context, c keys.Cluster) error {
			// The runtime directory is in memory, and only its user can read it.
			saved, err := c.Edit(ctx, args[0], cmp.Or(p.getenv("TMPDIR"), p.getenv("XDG_RUNTIME_DIR")), p.runEditor)
			if unsaved, ok := errors.AsType[*keys.UnsavedError](err); ok {
				return &cli.Error{Code: cli.ExitError, Err: err, Hint: p.unsavedHint(args[0], unsaved)}
			}
			if err != nil {
				return err
			}
			if saved == nil {
				return p.printResult(editOutput{}, "No changes")
			}
			if err := saved.BrokenJSON(); err != nil {
				p.warnf("Warning: the value was saved, but is no longer valid JSON (%v)\n", err)
			}
			return p.printResult(editOutput{Changed: true}, "OK")
		})
	})
}

type editOutput struct {
	Changed bool `json:"changed"`
}

// unsavedHint returns the commands that show the conflicting change, and that save the edit anyway.
func (p *program) unsavedHint(key string, unsaved *keys.UnsavedError) string {
	put := []string{"put", "--file", unsaved.File}
	if unsaved.Lease != 0 {
		put = append(put, "--lease", fmt.Sprintf("%x", unsaved.Lease))
	}
	last := []string{key}
	if strings.HasPrefix(key, "-") {
		last = []string{"--", key}
	}
	return "see the changes with " + p.kvctl("history --diff "+shell.Quote(last...)) +
		", save with " + p.kvctl(shell.Quote(append(put, last...)...)) + ", and then delete the file"
}

// runEditor opens a file in the user's editor.
func (p *program) runEditor(file string) error {
	return p.runner().RunEditor(cmp.Or(p.getenv("VISUAL"), p.getenv("EDITOR"), "vi"), file)
}
