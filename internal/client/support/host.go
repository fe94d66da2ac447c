package support

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/moby/sys/mountinfo"
	"golang.org/x/sys/unix"

	"kvd/internal/base/bounded"
	"kvd/internal/doctor"
	"kvd/internal/health/remedy"
)

const (
	maxHostBytes   = 256 << 10        // size limit for each host part except the journal
	hostTimeout    = 10 * time.Second // timeout for each external command
	maxListedFiles = 500              // per data or WAL directory
	configFiles    = "/etc/kvd/*.toml"
)

// errNotAvailable marks a part that does not exist on this host or server. It does not count as a
// failure.
var errNotAvailable = errors.New("not available")

// withoutSystemd returns err, but replaces it with errNotAvailable if systemd is not running.
func withoutSystemd(err error) error {
	if _, missing := os.Stat("/run/systemd/system"); missing != nil && err != nil {
		return fmt.Errorf("%w: systemd is not running", errNotAvailable)
	}
	return err
}

// hostParts collects information about this host and the kvd installed on it.
func hostParts(ctx context.Context, o *Options, redact func(...part) []part) (parts []part) {
	parts = redact(part{
		name:        "host/system.txt",
		description: "operating system, memory and load",
		text:        systemFacts(),
		limit:       maxHostBytes,
	})
	settings, dirs := settingsParts(ctx, o)
	parts = append(parts, redact(settings...)...)
	files := part{name: "host/files.txt", description: "file systems and member files", limit: maxHostBytes}
	files.text, files.err = withTimeout(ctx, hostTimeout, func() ([]byte, error) { return fileFacts(dirs), nil })
	parts = append(parts, redact(files)...)
	units := part{name: "host/units.txt", description: "kvd's systemd units", limit: maxHostBytes}
	units.text, units.err = unitFacts(ctx)
	journal := part{name: "host/journal.txt", description: "journal of kvd's units, oldest entries first"}
	value, err := withTimeout(ctx, 2*hostTimeout, func() (journalText, error) { return readJournal(ctx) })
	journal.text = value.text
	journal.truncated = value.truncated
	journal.err = err
	return append(parts, redact(units, journal)...)
}

// withTimeout calls work() and waits until it returns, the time limit passes or ctx is canceled.
// Work that is blocked on a hung file system cannot be interrupted, so its goroutine is abandoned.
func withTimeout[T any](ctx context.Context, limit time.Duration, work func() (T, error)) (T, error) {
	type result struct {
		value T
		err   error
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	done := make(chan result, 1)
	go func() {
		value, err := work()
		done <- result{value, err}
	}()
	select {
	case r := <-done:
		return r.value, r.err
	case <-ctx.Done():
		var none T
		return none, fmt.Errorf("%w after %v; a file system may be hung", ctx.Err(), limit)
	}
}

// systemFacts returns information about the kernel, the distribution and the current load.
func systemFacts() []byte {
	var text bytes.Buffer
	fmt.Fprintf(&text, "processors: %d\n", runtime.NumCPU())
	var clock unix.Timex // Modes is 0, so Adjtimex only reads the clock state
	state, err := unix.Adjtimex(&clock)
	fmt.Fprintf(&text, "clock: synchronized: %v\n", err == nil && state != unix.TIME_ERROR)
	for _, file := range []string{
		"/etc/os-release", "/proc/version", "/proc/uptime", "/proc/loadavg", "/proc/meminfo",
		"/proc/pressure/cpu", "/proc/pressure/io", "/proc/pressure/memory", "/proc/diskstats",
		"/proc/sys/net/core/somaxconn", "/proc/sys/vm/swappiness", "/proc/sys/vm/overcommit_memory",
		"/sys/kernel/mm/transparent_hugepage/enabled",
	} {
		if b, err := bounded.ReadFile(file); err == nil { // some kernels lack some of these files
			fmt.Fprintf(&text, "\n%s:\n%s\n", file, bytes.TrimSpace(b))
		}
	}
	return text.Bytes()
}

// settingsParts runs "kvd config explain" for each configuration file on this host. It also returns
// the data and WAL directories that those files specify.
func settingsParts(ctx context.Context, o *Options) (parts []part, dirs []string) {
	release := part{name: "host/kvd-version.txt", description: "version of the kvd binary on this host", limit: maxHostBytes}
	binary, err := o.FindKvd()
	if err != nil {
		release.err = fmt.Errorf("%w: kvd is not installed", errNotAvailable)
		return []part{release}, nil
	}
	release.text, release.err = commandOutput(ctx, binary, "version")
	parts = append(parts, release)
	files := o.ConfigFiles
	if len(files) == 0 {
		files, _ = filepath.Glob(configFiles) // fails only for a malformed pattern
	}
	for _, file := range files {
		p := part{
			name:        "host/settings-" + endpointName(file) + ".txt",
			description: "settings of " + file + " that are not the default",
			limit:       maxHostBytes,
		}
		explained, err := commandOutput(ctx, binary, "config", "explain", "--json", "--config-file="+file)
		var found []string
		p.text, found, p.err = changedSettings(explained)
		if p.err != nil {
			p.err = errors.Join(err, p.err)
		}
		dirs = append(dirs, found...)
		parts = append(parts, p)
	}
	return parts, dirs
}

// PendingRecoveries reports the requests that "kvd cluster recover" has left for stopped members on this host. It
// omits those that the user may not read.
func PendingRecoveries(ctx context.Context, o *Options) (findings []doctor.Finding) {
	if packaged, _ := filepath.Glob(configFiles); len(packaged)+len(o.ConfigFiles) == 0 {
		return nil
	}
	_, dirs := settingsParts(ctx, o)
	for _, dir := range dirs {
		path := filepath.Join(dir, "member/kvd/force-next")
		if request, err := os.Stat(path); err == nil {
			findings = append(findings, doctor.Finding{
				Severity: doctor.Warning, Check: "recovery",
				Found: fmt.Sprintf("a recovery was prepared on this host at %s, but the member has not started since",
					request.ModTime().Format(time.RFC3339)),
				Remedy: remedy.New("to finish it, run ", remedy.Command("kvd cluster recover"), " again",
					remedy.Then, "Otherwise it expires 15 minutes after that time"),
			})
		}
	}
	return findings
}

// changedSettings parses the output of "kvd config explain --json". It returns the non-default
// settings as text, and the data and WAL directories.
func changedSettings(explained []byte) (text []byte, dirs []string, err error) {
	var all struct {
		Options  []struct{ Key, Value, Origin string }
		Warnings []string
		// set instead of Options if the configuration is invalid
		Faults []struct{ Source, Key, Problem, Suggestion string }
	}
	if err := json.Unmarshal(explained, &all); err != nil {
		return nil, nil, fmt.Errorf("kvd config explain: %w", err)
	}
	var b bytes.Buffer
	for _, f := range all.Faults {
		if f.Key == "" || hiddenOption().MatchString(f.Key) {
			f.Problem = redactQuoted(f.Problem) // the message may quote a secret value
		}
		fmt.Fprintf(&b, "kvd rejects this configuration: %s: %s: %s (%s)\n", f.Source, f.Key, f.Problem, f.Suggestion)
	}
	for _, o := range all.Options {
		if o.Value != "" && (o.Key == "data-dir" || o.Key == "wal-dir") {
			dirs = append(dirs, o.Value)
		}
		if o.Origin == "default" {
			continue
		}
		if o.Value != "" && hiddenOption().MatchString(o.Key) {
			o.Value = removed
		}
		fmt.Fprintf(&b, "%s = %q  # %s\n", o.Key, o.Value, o.Origin)
	}
	for _, w := range all.Warnings {
		fmt.Fprintf(&b, "warning: %s\n", w)
	}
	return b.Bytes(), dirs, nil
}

// commandOutput runs a command with hostTimeout and returns its standard output. If the command
// fails, the error includes the start of its standard error.
func commandOutput(ctx context.Context, command string, args ...string) ([]byte, error) {
	return withTimeout(ctx, 2*hostTimeout, func() ([]byte, error) {
		ctx, cancel := context.WithTimeout(ctx, hostTimeout)
		defer cancel()
		cmd := exec.CommandContext(ctx, command, args...)
		cmd.WaitDelay = time.Second
		var errs bytes.Buffer
		cmd.Stderr = &errs
		text, err := cmd.Output()
		if err != nil {
			message := bytes.TrimSpace(errs.Bytes())
			return text, fmt.Errorf("%s: %w: %s", filepath.Base(command), err, message[:min(len(message), 1000)])
		}
		return text, nil
	})
}

// fileFacts describes the file systems that members use and lists the files in dirs.
func fileFacts(dirs []string) []byte {
	var text bytes.Buffer
	mounts, _ := mountinfo.GetMounts(nil) // on error, mounts are reported as unknown
	for _, dir := range append(dirs, "/var/lib/kvd", "/var/log/journal", ".") {
		var fs unix.Statfs_t
		if err := unix.Statfs(dir, &fs); err != nil {
			fmt.Fprintf(&text, "%s: %v\n\n", dir, err)
			continue
		}
		size := uint64(fs.Bsize)
		fmt.Fprintf(&text, "%s: %s, %s free, %d of %d inodes free, type %#x\n", dir,
			humanize.Bytes(fs.Blocks*size), humanize.Bytes(fs.Bavail*size), fs.Ffree, fs.Files, fs.Type)
		fmt.Fprintf(&text, "  mounted: %s\n\n", mountOf(mounts, dir))
	}
	for _, dir := range dirs {
		listFiles(&text, dir)
	}
	return text.Bytes()
}

// mountOf returns the mount point, options and type of the file system that contains path.
func mountOf(mounts []*mountinfo.Info, path string) string {
	var at unix.Stat_t
	if err := unix.Stat(path, &at); err != nil {
		return "unknown"
	}
	for _, m := range mounts {
		if unix.Mkdev(uint32(m.Major), uint32(m.Minor)) == at.Dev {
			return fmt.Sprintf("%s %s, %s %s %s", m.Mountpoint, m.Options, m.FSType, m.Source, m.VFSOptions)
		}
	}
	return "unknown"
}

func listFiles(text *bytes.Buffer, dir string) {
	fmt.Fprintf(text, "%s:\n", dir)
	listed := 0
	err := filepath.WalkDir(dir, func(path string, entry fs.DirEntry, err error) error {
		if err != nil {
			fmt.Fprintf(text, "  %v\n", err)
			return nil
		}
		listed++
		if listed > maxListedFiles {
			fmt.Fprintf(text, "  [truncated: only the first %d files are listed]\n", maxListedFiles)
			return filepath.SkipAll
		}
		if info, err := entry.Info(); err == nil { // skip files that were just deleted
			fmt.Fprintf(text, "  %v  %15s  %s  %s\n", info.Mode(), humanize.Comma(info.Size()),
				info.ModTime().UTC().Format(time.DateTime), path)
		}
		return nil
	})
	if err != nil {
		fmt.Fprintf(text, "  %v\n", err)
	}
	text.WriteString("\n")
}

// unitFacts returns the state of kvd's systemd units. It omits their environment, which may contain
// secrets.
func unitFacts(ctx context.Context) ([]byte, error) {
	units, err := commandOutput(ctx, "systemctl", "list-units", "--all", "--plain", "--no-pager", "kvd*")
	if err != nil {
		return nil, withoutSystemd(err)
	}
	state, err := commandOutput(ctx, "systemctl", "show", "--no-pager", "--property="+strings.Join([]string{
		"Id", "LoadState", "ActiveState", "SubState", "UnitFileState", "FragmentPath", "DropInPaths", "Result", "StatusText", "NRestarts",
		"ExecMainCode", "ExecMainStatus", "ExecMainStartTimestamp", "ActiveEnterTimestamp", "InactiveEnterTimestamp",
		"MemoryCurrent", "MemoryPeak", "MemoryHigh", "MemoryMax", "CPUUsageNSec", "TasksCurrent", "LimitNOFILE",
	}, ","), "kvd*")
	if err != nil {
		state = []byte(err.Error()) // keep the unit list even without the details
	}
	return slices.Concat(units, []byte("\n"), state), nil
}

const maxJournalBytes = 6 << 20 // size limit for the journal

// journalText is the collected journal of kvd's units.
type journalText struct {
	text      []byte
	truncated bool // the oldest entries were dropped because of the size limit
}

// readJournal returns the most recent journal entries of kvd's units, in chronological order.
func readJournal(ctx context.Context) (journal journalText, err error) {
	ctx, cancel := context.WithTimeout(ctx, hostTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, "journalctl", "--unit=kvd*", "--reverse", "--quiet", "--no-pager", "--all",
		"--output=json", "--output-fields=MESSAGE,PRIORITY,SYSLOG_IDENTIFIER,_PID")
	cmd.WaitDelay = time.Second
	var errs bytes.Buffer
	cmd.Stderr = &errs
	out, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err != nil {
		return journal, withoutSystemd(err)
	}
	lines, readErr := journalLines(out, maxJournalBytes)
	cancel() // stop journalctl, which may have many older entries left
	err = cmd.Wait()
	switch {
	case errors.Is(readErr, errJournalTruncated):
		journal.truncated = true
		lines = append(lines, fmt.Sprintf("[older entries omitted: %v]\n", readErr))
	case readErr != nil:
		lines = append(lines, fmt.Sprintf("[older entries could not be read: %v]\n", readErr))
	case len(lines) == 0:
		return journal, withoutSystemd(errors.Join(errors.New("the journal has no entries that this user may read"),
			err, errors.New(errs.String())))
	}
	slices.Reverse(lines)
	journal.text = []byte(strings.Join(lines, ""))
	return journal, nil
}

var errJournalTruncated = errors.New("the limit for the journal is 6 MiB")

// journalLines converts journalctl's JSON records to text lines. It stops with errJournalTruncated
// before the lines exceed maxBytes in total.
func journalLines(in io.Reader, maxBytes int) (lines []string, err error) {
	for records := json.NewDecoder(in); ; {
		var r journalRecord
		err := records.Decode(&r)
		if errors.Is(err, io.EOF) {
			return lines, nil
		}
		if err != nil {
			return lines, err
		}
		line := r.line()
		maxBytes -= len(line)
		if maxBytes < 0 {
			return lines, errJournalTruncated
		}
		lines = append(lines, line)
	}
}

// journalRecord is one record of journalctl's JSON output.
type journalRecord struct {
	Micros   string `json:"__REALTIME_TIMESTAMP"`
	Message  any    `json:"MESSAGE"` // a string, or an array of bytes if the message is not valid text
	Priority string `json:"PRIORITY"`
	Program  string `json:"SYSLOG_IDENTIFIER"`
	PID      string `json:"_PID"`
}

// line formats the record as one line, with stored keys redacted.
func (r *journalRecord) line() string {
	micros, _ := strconv.ParseInt(r.Micros, 10, 64) // a missing timestamp is shown as 1970
	text, ok := r.Message.(string)
	if codes, isList := r.Message.([]any); isList {
		var b []byte
		for _, code := range codes {
			n, _ := code.(float64) // an unexpected element becomes a zero byte
			b = append(b, byte(n))
		}
		text, ok = string(b), true
	}
	if !ok {
		text = "[no message]"
	}
	return fmt.Sprintf("%s %s[%s] <%s> %s\n", time.UnixMicro(micros).UTC().Format("2006-01-02T15:04:05.000000Z"),
		r.Program, r.PID, r.Priority, redactLogMessage(text))
}
