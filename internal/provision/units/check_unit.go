package units

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"kvd/internal/base/bounded"
	"kvd/internal/config"
	"kvd/internal/systemd"
)

// ErrRejected means that the check ran and found that the service must not be restarted.
var ErrRejected = errors.New("the configuration is rejected")

// errWrapped means that a service starts kvd through another program. packaging/kvd-restart matches the text.
var errWrapped = errors.New("does not run kvd directly")

// Check runs "kvd systemd check" in the environment that the service will have at its next start,
// with the user, flags, variables, credentials, sandbox and memory limit from its unit files. It
// returns the check's output, and changes nothing on the host. It requires root.
//
// The check runs in a temporary copy of the unit, because systemd-run supports neither specifiers
// nor all settings.
func (s Service) Check(ctx context.Context) (string, error) {
	running, err := Show(ctx, s.unit(), "MainPID", "UID")
	if err != nil {
		return "", err
	}
	output, err := s.CheckWith(ctx, fmt.Sprintf("[Service]\nEnvironment=%s=%s \"%s=%s\"\n",
		pidVariable, running.Get("MainPID"), uidVariable, running.Get("UID")))
	if err != nil {
		return output, err
	}
	if err := s.checkRestrictions(ctx); err != nil { // Without D-Bus, the service's user could not check them.
		return "", err
	}
	return output, nil
}

// CheckWith is like Check, for the service as it would be with an additional drop-in. It assumes
// that the service will replace the process of its user that listens on its ports.
func (s Service) CheckWith(ctx context.Context, dropIn string) (string, error) {
	definition, err := Systemctl(ctx, "cat", s.unit())
	if err != nil {
		return "", fmt.Errorf("%w\nif unit files have changed, run \"systemctl daemon-reload\" first", err)
	}
	loaded, err := Show(ctx, s.unit(), "Slice", "LoadState")
	if err != nil {
		return "", err
	}
	if loaded.Get("LoadState") == "masked" {
		return "", fmt.Errorf("%s is masked, so it would not start again", s.unit())
	}
	output := "/run/kvd-check-" + rand.Text()
	if err := os.WriteFile(output, nil, 0o600); err != nil { // systemd would create it with the unit's umask.
		return "", err
	}
	defer os.Remove(output) //nolint:errcheck // /run is emptied by the next boot
	unit := filepath.Base(output) + ".service"
	text, err := s.checkUnit(definition+"\n"+dropIn, loaded.Get("Slice"), output)
	if err != nil {
		return "", err
	}
	path := filepath.Join(runtimeDir, unit)
	if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
		return "", err
	}
	defer os.Remove(path) //nolint:errcheck // /run is emptied by the next boot

	_, failed := Systemctl(ctx, "start", unit)
	printed, _ := bounded.ReadFile(output) // The file is empty if the process did not start.
	ctx = context.WithoutCancel(ctx)
	if failed != nil {
		defer Systemctl(ctx, "reset-failed", unit) //nolint:errcheck // it is only cosmetic
	}
	defer Systemctl(ctx, "stop", unit) //nolint:errcheck // as above
	result, err := Show(ctx, unit, "ExecMainStatus", "Result", "ActiveState")
	switch {
	case err != nil:
		return string(printed), errors.Join(failed, err)
	case result.Get("ExecMainStatus") == strconv.Itoa(config.ExitStatus):
		return string(printed), ErrRejected
	case failed == nil && result.Get("ActiveState") == "active":
		return string(printed), nil
	}
	return string(printed), fmt.Errorf("the check could not run with the settings of %s (result %s, status %s), "+
		"so a restart would probably fail too; \"journalctl -u %s\" shows the cause",
		s.unit(), result.Get("Result"), result.Get("ExecMainStatus"), unit)
}

// checkUnit returns the text of a unit that runs the check with the settings of a service definition.
func (s Service) checkUnit(definition, slice, output string) (string, error) {
	// Expand these specifiers now, or they would refer to the temporary unit.
	specifiers := strings.NewReplacer(
		"%%", "%%", "%n", s.unit(), "%N", s.Name(), "%p", "kvd", "%i", s.instance, "%I", s.instance)
	var text strings.Builder
	fmt.Fprintf(&text, "[Unit]\nDescription=Configuration check of %s\nDefaultDependencies=no\n[Service]\n", s.unit())
	var command string
	var preparations []string
	directories := directorySettings{}
	for _, setting := range systemd.ParseUnit(definition) {
		value := specifiers.Replace(setting.Value)
		switch {
		case setting.Section != "Service":
		case setting.Name == "ExecStart":
			command = value
		case setting.Name == "ExecStartPre" && value == "":
			preparations = nil
		case setting.Name == "ExecStartPre":
			preparations = append(preparations, value)
		case directoryRoot(setting.Name) != "":
			directories.apply(setting.Name, value)
		case !controlsLifecycle(setting.Name):
			fmt.Fprintf(&text, "%s=%s\n", setting.Name, value)
		}
	}
	program, flags, _ := strings.Cut(strings.TrimPrefix(command, "-"), " ")
	if err := checkPrograms(preparations); err != nil {
		return "", err
	}
	path := strings.Trim(program, `"'`)
	target, _ := filepath.EvalSymlinks(path) // empty if systemd looks up the binary in its search path
	if filepath.Base(path) != "kvd" && filepath.Base(target) != "kvd" || strings.HasPrefix(program, "@") {
		return "", fmt.Errorf("the configuration cannot be checked, because %s %w "+
			"(ExecStart=%s); move what the wrapper does into the unit", s.unit(), errWrapped, program)
	}
	text.WriteString(directories.withoutSideEffects())
	// A rejection is no failure of this unit, because each repetition would trigger a site-wide OnFailure=.
	fmt.Fprintf(&text, "SuccessExitStatus=%d\nRemainAfterExit=yes\n", config.ExitStatus)
	fmt.Fprintf(&text, "Type=oneshot\nExecStart=%s systemd check %s %s\nTimeoutStartSec=2min\nSlice=%s\n"+
		"StandardOutput=file:%s\nStandardError=inherit\n",
		program, s.Name(), flags, slice, output)
	return text.String(), nil
}

// directoryRoot returns the directory in which a setting such as StateDirectory= has systemd create
// directories. It returns "" for any other setting.
func directoryRoot(setting string) string {
	return map[string]string{
		"StateDirectory":         "/var/lib",
		"RuntimeDirectory":       "/run",
		"CacheDirectory":         "/var/cache",
		"LogsDirectory":          "/var/log",
		"ConfigurationDirectory": "/etc",
	}[setting]
}

// directorySettings holds the absolute paths that settings such as StateDirectory= name, by setting.
type directorySettings map[string][]string

func (d directorySettings) apply(setting, value string) {
	if value == "" {
		delete(d, setting)
	}
	for word := range strings.FieldsSeq(value) {
		name, _, _ := strings.Cut(strings.Trim(word, `"'`), ":") // The rest names a link.
		d[setting] = append(d[setting], filepath.Join(directoryRoot(setting), name))
	}
}

// withoutSideEffects returns settings that give a process the same variables and write access. The
// original settings would also create the directories, change their owners and modes, and remove
// the runtime directory of the running member.
func (d directorySettings) withoutSideEffects() string {
	var text strings.Builder
	for _, setting := range slices.Sorted(maps.Keys(d)) {
		paths := slices.Compact(slices.Sorted(slices.Values(d[setting]))) // systemd also sorts them.
		kind := strings.TrimSuffix(setting, "Directory")
		fmt.Fprintf(&text, "Environment=%s_DIRECTORY=%s\n", strings.ToUpper(kind), strings.Join(paths, ":"))
		if kind != "Configuration" {
			fmt.Fprintf(&text, "ReadWritePaths=-%s\n", strings.Join(paths, " -"))
		}
		// DynamicUser= moves a directory below one that only root can enter, and leaves a link.
		private := filepath.Join(directoryRoot(setting), "private")
		for _, path := range paths {
			if target, _ := filepath.EvalSymlinks(path); strings.HasPrefix(target, private+"/") {
				fmt.Fprintf(&text, "TemporaryFileSystem=%s\nBindPaths=%s\n", private, target)
			}
		}
	}
	return text.String()
}

// checkPrograms returns an error if an ExecStartPre= command names an executable that does not
// exist. It does not run the commands, because they may have side effects.
func checkPrograms(commands []string) error {
	for _, command := range commands {
		// A command with the prefix "-" is allowed to fail. That prefix is not trimmed, so the test
		// below skips the command.
		program, _, _ := strings.Cut(strings.TrimLeft(command, "@:+!"), " ")
		// Check only system directories, because the caller's sandbox hides the home directories
		// and /tmp.
		if !hasAnyPrefix(program, "/usr/", "/bin/", "/sbin/", "/opt/", "/etc/") {
			continue
		}
		if _, err := os.Stat(program); errors.Is(err, fs.ErrNotExist) && !strings.Contains(program, "%") {
			return fmt.Errorf("the service would not start, because ExecStartPre=%s does not exist", program)
		}
	}
	return nil
}

// controlsLifecycle reports whether a setting controls how a service is started, supervised or
// stopped, as opposed to the environment in which it runs.
func controlsLifecycle(name string) bool {
	switch name {
	case "Type", "ExitType", "Sockets", "PIDFile", "BusName", "RemainAfterExit", "RemoveIPC",
		"SuccessExitStatus", "FailureAction", "RuntimeMaxSec":
		return true
	}
	return hasAnyPrefix(name, "ExecStart", "ExecStop", "ExecReload", "ExecCondition",
		"Restart", "Timeout", "Watchdog", "StartLimit")
}

func hasAnyPrefix(text string, prefixes ...string) bool {
	return slices.ContainsFunc(prefixes, func(prefix string) bool { return strings.HasPrefix(text, prefix) })
}

// ErrUnknownProcess means that CheckReload cannot inspect the process, or that the process is not kvd.
var ErrUnknownProcess = errors.New("the main process is hidden or is not kvd")

// CheckReload loads the configuration as the daemon with the given process ID does after SIGHUP. It
// takes the flags and variables from that process, because a drop-in may have changed ExecStart=, and
// because systemd may pass no credentials to a reload command.
func CheckReload(pid string) (c *config.Config, err error) {
	read := func(name string) ([]string, error) {
		data, err := bounded.ReadFile(filepath.Join("/proc", pid, name))
		return strings.Split(strings.TrimSuffix(string(data), "\x00"), "\x00"), err
	}
	args, argsErr := read("cmdline")
	environ, environErr := read("environ")
	if argsErr != nil || environErr != nil {
		return nil, ErrUnknownProcess
	}
	switch filepath.Base(args[0]) {
	case "kvd":
		c, err = config.Load(args[1:], environ, bounded.ReadConfig)
	case "etcd":
		c, err = config.LoadAsEtcd(args[1:], environ, bounded.ReadConfig)
	default:
		return nil, ErrUnknownProcess
	}
	if err != nil {
		return nil, fmt.Errorf("the configuration is invalid, so the previous one stays in effect:\n%w", err)
	}
	return c, nil
}
