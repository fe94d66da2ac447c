package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/atomicfile"
	"kvd/internal/base/bounded"
	"kvd/internal/config"
	"kvd/internal/daemon"
	"kvd/internal/provision/units"
)

const configUsage = `Validates the daemon's configuration, or explains where each value comes from.

Usage:
  kvd config check [flags]
  kvd config check --unit [kvd@NAME]
  kvd config explain [flags]

Available Commands:
  check       Reports every error in the configuration; exits with code 78 if
              there is one
  explain     Prints the effective value of every option and its source

Flags:
  -h, --help          help for config
  -w, --write-out     Output format: simple or json; --json is short for -w json
      --unit [NAME]   With check: use the systemd service's own user, flags,
                      environment and credentials, and also check the running
                      member's data against the configured limits. Requires
                      root, and cannot be combined with other flags

Both commands also accept the daemon's flags; "kvd --help-all" lists them.
`

func (t *tool) runConfig(args []string, out, errs io.Writer) int {
	if t.format == "json" {
		args = append(args, "--json")
	}
	show := map[string]func([]string, []string, config.ReadFile) (string, int){
		"check": func(args, environ []string, read config.ReadFile) (string, int) {
			return config.Check(args, environ, read, checkHost)
		},
		"explain": config.Explain,
	}
	if len(args) > 0 && isHelp(args[0]) {
		fmt.Fprint(out, configUsage)
		return 0
	}
	if len(args) > 1 && args[0] == "check" && (args[1] == "--unit" || strings.HasPrefix(args[1], "--unit=")) {
		return runUnitCheck(args[1:], out, errs)
	}
	if len(args) == 0 || show[args[0]] == nil {
		fmt.Fprint(errs, configUsage)
		return config.ExitStatus
	}
	if asksForHelp(args[1:]) {
		return printHelp(out, configUsage)
	}
	text, status := show[args[0]](args[1:], os.Environ(), bounded.ReadConfig)
	fmt.Fprint(out, text)
	return status
}

// asksForHelp reports whether the daemon's flags include a help flag. It uses the daemon's parser,
// because a word such as "-h" may also be the value of another flag.
func asksForHelp(flags []string) bool {
	_, err := config.LoadForTools(flags, nil, func(string) ([]byte, error) { return nil, os.ErrNotExist })
	return errors.Is(err, config.ErrHelp)
}

func isHelp(arg string) bool { return arg == "help" || arg == "--help" || arg == "-h" }

// checkHost checks a configuration against this host's files and, if a packaged service reads it,
// against that service's user and socket units.
func checkHost(c *config.Config) config.Errors {
	errs := daemon.Validate(c)
	service, packaged := units.ServiceOf(c.File)
	if !packaged {
		return errs
	}
	if len(errs) == 0 {
		daemon.WarnAboutPermissions(c, service.User())
	}
	return append(errs, service.CheckSockets(context.Background(), c, nil)...)
}

type importFlags struct {
	environment     bool
	environmentFile string
	output          string
	force           bool
}

func newImportConfigCommand(t *tool) *cobra.Command {
	f := &importFlags{}
	cmd := &cobra.Command{
		Use:   "import-config [<file>] [options]",
		Short: "Converts an etcd configuration to kvd.toml",
		Long: `Converts an etcd configuration to a kvd.toml file. The source can be etcd's YAML
or JSON configuration file, a systemd unit, a Kubernetes pod manifest, a file of
ETCD_… variables, or the current environment. For a systemd unit, the command
reads the variables, the flags and the files that the unit refers to.

A comment on each option says what it does and where it was set. Options that
were not imported or have no effect are listed at the top, with the reason.

The command runs the checks of "kvd config check" on the result. If kvd would
not start with it, or would behave differently from etcd, the command prints the
reasons to standard error and exits with code 78. kvd does not start with the
generated file until you fix the reported problems. Certificate paths are copied
without checking that the files exist.`,
		Example: `  kvd import-config /etc/etcd/etcd.conf.yml -o /etc/kvd/kvd.toml
  kvd import-config /lib/systemd/system/etcd.service
  kvd import-config /etc/kubernetes/manifests/etcd.yaml
  kvd import-config --environment-file /etc/default/etcd`,
		Args: cobra.MaximumNArgs(1),
		Run:  t.run(func(_ *cobra.Command, args []string) error { return runImportConfig(t, f, args) }),
	}
	flags := cmd.Flags()
	flags.BoolVar(&f.environment, "environment", false, "Read the ETCD_… variables of this process")
	flags.StringVar(&f.environmentFile, "environment-file", "", "Read ETCD_… variables from a file of NAME=value lines")
	flags.StringVarP(&f.output, "output", "o", "", "Write to this file instead of standard output")
	flags.BoolVar(&f.force, "force", false, "Overwrite the output file if it exists")
	return cmd
}

func runImportConfig(t *tool, f *importFlags, args []string) error {
	sources := len(args)
	for _, given := range []bool{f.environment, f.environmentFile != ""} {
		if given {
			sources++
		}
	}
	if sources != 1 {
		return cli.Failf(cli.ExitBadArgs,
			"import-config requires exactly one source: an etcd configuration file, --environment-file or --environment")
	}
	imported, err := f.read(args)
	if err != nil {
		return err
	}
	if f.output == "" {
		err = t.write(imported.Text)
	} else {
		err = f.writeOutput(t, imported)
	}
	if err != nil {
		return err
	}
	return reportImport(t, f, imported)
}

// read converts the source that the flags or the argument select.
func (f *importFlags) read(args []string) (*config.Imported, error) {
	switch {
	case f.environment:
		return config.ImportEnvironment(os.Environ(), bounded.ReadConfig)
	case f.environmentFile != "":
		return config.ImportEnvironmentFile(f.environmentFile, bounded.ReadConfig)
	}
	return config.ImportFile(args[0], bounded.ReadConfig)
}

// writeOutput writes the file that --output names.
func (f *importFlags) writeOutput(t *tool, imported *config.Imported) error {
	o := atomicfile.Options{Stdout: t.out, Mode: 0o644}
	if imported.Secret {
		o.Mode = 0o600
		o.Private = true
	}
	to, err := atomicfile.Create(f.output, o)
	if err != nil {
		return err
	}
	defer to.Discard()
	if to.Old != nil && !f.force {
		return fmt.Errorf("%s already exists; use --force to replace it", f.output)
	}
	if _, err := io.WriteString(to, imported.Text); err != nil {
		return err
	}
	return to.Commit()
}

// reportImport prints where the file was written and which problems it has.
func reportImport(t *tool, f *importFlags, imported *config.Imported) error {
	if f.output != "" {
		fmt.Fprintf(t.errs, "Wrote %s; review it before use.\n", f.output)
	}
	for _, text := range imported.Lost {
		fmt.Fprintln(t.errs, "not imported:", text)
	}
	if imported.Secret {
		fmt.Fprintln(t.errs, "The file contains a password. Make it readable only by root and the user that kvd runs as.")
	}
	if len(imported.Errors) == 0 {
		return nil
	}
	return cli.Failf(config.ExitStatus, "kvd would not start with this configuration:\n%w", imported.Errors)
}
