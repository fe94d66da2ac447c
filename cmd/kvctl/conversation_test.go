package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"unicode/utf8"

	"google.golang.org/grpc/grpclog"

	"kvd/internal/client/txnsyntax"
	"kvd/internal/testkit"
)

var update = flag.Bool("update", false, "write the goldens anew; those of etcdctl by running the one that KVD_TEST_ETCDCTL names")

// exchange is one case of a golden file. The files in testdata/etcdctl record the output and the
// requests of a real etcdctl that ran against the fake members of fake_test.go. Those in
// testdata/kvctl cover the cases in which kvctl intentionally differs. A case has this format:
//
//	% KVCTL_USER=x         environment
//	$ get a -w json        command line; $A and $B are the members
//	< a line               standard input
//	> A.Range {…}          a request that a member received
//	| {…}                  standard output (quoted when it is not text)
//	! Error: …             standard error
//	= 1                    exit code, when it is not 0
type exchange struct {
	comment, env []string
	source       string   // the command line as it was written
	words        []string // source, split into words
	input        []string
	text         string // the whole case
}

type result struct {
	out, errs string
	code      int
}

// TestOutputAndRequestsMatchEtcdctl compares kvctl with golden files that -update records from etcdctl.
// The long run also checks that etcdctl still matches them.
func TestOutputAndRequestsMatchEtcdctl(t *testing.T) {
	t.Parallel()
	etcdctl := os.Getenv("KVD_TEST_ETCDCTL")
	if *update && etcdctl == "" {
		t.Fatal("-update needs KVD_TEST_ETCDCTL, the etcdctl 3.7.5 to ask")
	}
	for _, golden := range goldens(t, "testdata/etcdctl/*.golden") {
		t.Run(filepath.Base(golden), func(t *testing.T) {
			t.Parallel()
			if etcdctl != "" && (*update || testkit.IsLong()) {
				checkGolden(t, golden, *update, func(t *testing.T, k exchange, args []string) result {
					return runProcess(t, k, args, etcdctl)
				})
			}
			checkGolden(t, golden, false, runInProcess)
		})
	}
}

func TestKvctlSpecificBehaviorMatchesGoldenFiles(t *testing.T) {
	t.Parallel()
	for _, golden := range goldens(t, "testdata/kvctl/*.golden") {
		t.Run(filepath.Base(golden), func(t *testing.T) {
			t.Parallel()
			checkGolden(t, golden, *update, runInProcess)
		})
	}
}

func goldens(t *testing.T, pattern string) []string {
	t.Helper()
	files, err := filepath.Glob(pattern)
	if err != nil || len(files) == 0 {
		t.Fatalf("no goldens at %s (%v)", pattern, err)
	}
	return files
}

// checkGolden runs the cases of a golden file with run. It compares the results with the file, or
// rewrites the file if write is true.
func checkGolden(t *testing.T, file string, write bool, run func(*testing.T, exchange, []string) result) {
	t.Helper()
	want := testkit.Value(os.ReadFile(file))(t)
	a, b := newFakes(t)
	dir := t.TempDir() + "/" // for commands that write files
	var got strings.Builder
	for _, k := range parseExchanges(string(want)) {
		text := k.hold(t, a, b, dir, "", run)
		for _, longer := range retryTimeouts {
			if text != k.text && slices.ContainsFunc(k.words, hurry.MatchString) {
				text = k.hold(t, a, b, dir, longer, run)
			}
		}
		got.WriteString(text)
	}
	if got.String() == string(want) {
		return
	}
	if write {
		testkit.Must(t, os.WriteFile(file, []byte(got.String()), 0o644))
		return
	}
	t.Errorf("differs from %s:\n%s", filepath.Base(file), difference(string(want), got.String()))
}

// hurry matches the short --command-timeout of cases in which a member does not respond. On a busy
// machine a responsive member may need longer too, so such a case is retried with the timeouts in
// patience.
var (
	hurry         = regexp.MustCompile(`\b[1-9][05]0ms$`)
	retryTimeouts = []string{"1s", "10s"}
)

var (
	namesMember  = regexp.MustCompile(`^(member (remove|update|promote)|move-leader) `)
	snapshotFile = regexp.MustCompile(`^\w\.db$`)
)

// hold runs one case against the members a and b, and returns the result in the format of a golden
// file.
func (k exchange) hold(t *testing.T, a, b *fake, dir, longer string, run func(*testing.T, exchange, []string) result) string {
	t.Helper()
	var args []string
	for _, word := range k.words {
		if snapshotFile.MatchString(word) {
			word = dir + word
		}
		if longer != "" {
			word = hurry.ReplaceAllString(word, longer)
		}
		word = strings.ReplaceAll(word, "$A", a.addr)
		args = append(args, strings.ReplaceAll(word, "$B", b.addr))
	}
	if !slices.ContainsFunc(args, func(s string) bool { return strings.HasPrefix(s, "--endpoints") }) &&
		!slices.ContainsFunc(k.env, func(s string) bool { return strings.Contains(s, "_ENDPOINTS=") }) {
		args = append([]string{"--endpoints", a.addr}, args...)
	}
	r := run(t, k, args)
	asked := append(a.takeCalls(), b.takeCalls()...)
	// kvctl checks whether the ID is a member's name. etcdctl does not accept names.
	if namesMember.MatchString(k.source) {
		asked = slices.DeleteFunc(asked, func(call string) bool { return strings.HasSuffix(call, ".MemberList {}") })
	}
	// kvctl checks whether the member has a leader.
	if strings.HasPrefix(k.source, "snapshot save ") {
		asked = slices.DeleteFunc(asked, func(call string) bool { return strings.HasSuffix(call, ".Status {}") })
	}
	r.errs = rewordFlagErrors(r.errs)
	return k.format(asked, r, strings.NewReplacer(a.addr, "$A", b.addr, "$B", dir, ""))
}

// rewordFlagErrors translates the errors of etcdctl's older flag library, which quotes those of Go, into kvctl's.
func rewordFlagErrors(text string) string {
	return strings.NewReplacer(
		`flag: strconv.ParseInt: parsing "x": invalid syntax`, "flag: must be an integer",
		`flag: time: invalid duration "x"`, `flag: must be a duration like "30s" or "5m"`,
	).Replace(text)
}

// difference shows the first lines in which two texts differ.
func difference(want, got string) string {
	w, g := strings.Split(want, "\n"), strings.Split(got, "\n")
	for i := range min(len(w), len(g)) {
		if w[i] != g[i] {
			from := max(0, i-4)
			return fmt.Sprintf("at line %d\n--- want\n%s\n--- got\n%s", i+1,
				strings.Join(w[from:min(len(w), i+6)], "\n"), strings.Join(g[from:min(len(g), i+6)], "\n"))
		}
	}
	return fmt.Sprintf("%d lines wanted, %d got", len(w), len(g))
}

func parseExchanges(text string) (talks []exchange) {
	var next exchange
	begun := 0 // offset of the current case
	at := 0
	for line := range strings.Lines(text) {
		at += len(line)
		line = strings.TrimSuffix(line, "\n")
		mark, rest, _ := strings.Cut(line, " ")
		switch mark {
		case "#":
			next.comment = append(next.comment, rest)
		case "%":
			next.env = append(next.env, rest)
		case "$":
			words, err := txnsyntax.SplitWords(rest)
			if err != nil {
				panic(err)
			}
			next.source, next.words = rest, words
			talks = append(talks, next)
			next = exchange{}
		case "<":
			talks[len(talks)-1].input = append(talks[len(talks)-1].input, rest)
		case "": // the end of a case
			talks[len(talks)-1].text = text[begun:at]
			begun = at
		}
	}
	return talks
}

func (k exchange) stdin() string {
	if len(k.input) == 0 {
		return ""
	}
	return strings.Join(k.input, "\n") + "\n"
}

func (k exchange) format(asked []string, r result, places *strings.Replacer) string {
	var s strings.Builder
	put := func(mark string, lines ...string) {
		for _, l := range lines {
			s.WriteString(strings.TrimRight(mark+" "+l, " ") + "\n")
		}
	}
	put("#", k.comment...)
	put("%", k.env...)
	put("$", k.source)
	put("<", k.input...)
	for _, a := range asked {
		put(">", places.Replace(a))
	}
	put("|", outputLines(places.Replace(maskDurations(r.out)))...)
	put("!", outputLines(places.Replace(maskDurations(plainErrors(r.errs))))...)
	if r.code != 0 {
		put("=", strconv.Itoa(r.code))
	}
	return s.String() + "\n"
}

func outputLines(text string) []string {
	if text == "" {
		return nil
	}
	binary := !utf8.ValidString(text) || !strings.HasSuffix(text, "\n") || strings.ContainsAny(text, "\x00\r\x7f") || strings.Contains(text, " \n")
	if binary {
		return []string{strconv.Quote(text)}
	}
	return strings.Split(strings.TrimSuffix(text, "\n"), "\n")
}

var (
	duration  = regexp.MustCompile(`\d+(\.\d+)?(ns|µs|ms|s)\b`)
	tookField = regexp.MustCompile(`(took = |took |"took":"|"Took" : )` + duration.String())
	tookCell  = regexp.MustCompile(`│\s+` + duration.String() + `\s+│`)
	runs      = regexp.MustCompile(`─+|  +`)
	// unready matches the client library's error when a request times out before there is a
	// connection. It has two forms, depending on which timer fires first.
	unready = regexp.MustCompile(`desc = (latest balancer error: connection error: desc = "transport: Error while dialing: [^"]*"|context deadline exceeded while waiting for connections to become ready)`)
)

// maskDurations masks the output that varies between runs: durations, and the width of a table column that
// shows them.
func maskDurations(text string) string {
	text = progressBarPattern.ReplaceAllString(text, "")
	text = tookField.ReplaceAllString(text, "${1}TIME")
	if strings.Contains(text, "TOOK") {
		text = tookCell.ReplaceAllString(text, "│ TIME │")
		text = runs.ReplaceAllStringFunc(text, func(s string) string {
			r, _ := utf8.DecodeRuneInString(s)
			return string(r)
		})
	}
	return text
}

// progressBarPattern matches a progress bar that was drawn and erased again.
var progressBarPattern = regexp.MustCompile(`(?:\r\x1b\[K[^\r]*)+\r\x1b\[K`)

// plainErrors reduces the client library's JSON log lines to their messages, and removes the usage
// text that follows a usage error, because kvctl words it differently.
func plainErrors(text string) string {
	var out strings.Builder
	usage := false
	for line := range strings.Lines(text) {
		usage = usage && !strings.HasPrefix(line, "Error:") || strings.HasPrefix(line, "Usage:")
		var entry map[string]any
		switch {
		case usage:
		case strings.HasPrefix(line, "{") && json.Unmarshal([]byte(line), &entry) == nil:
			fmt.Fprintf(&out, "(%s) %s", entry["level"], entry["msg"])
			for _, field := range []string{"error", "environment-variable", "path", "size"} {
				if v, ok := entry[field]; ok {
					fmt.Fprintf(&out, ": %s", unready.ReplaceAllString(fmt.Sprint(v), "desc = not connected"))
				}
			}
			out.WriteString("\n")
		default:
			out.WriteString(line)
		}
	}
	return out.String()
}

// runInProcess runs kvctl in this process.
func runInProcess(_ *testing.T, k exchange, args []string) result {
	if textDespiteJSON.MatchString(k.source) {
		k.env = append(slices.Clone(k.env), "NAME=etcdctl")
	}
	return runWith(k.env, k.stdin(), args)
}

// textDespiteJSON matches the command lines for which etcdctl prints text. kvctl does so only under that name.
var textDespiteJSON = regexp.MustCompile(
	`^(auth (en|dis)able|compaction|defrag|snapshot save|txn -i|user get .*--detail|watch .*--progress-notify).* -w json`)

func runWith(environ []string, stdin string, args []string) result {
	var out, errs bytes.Buffer
	p := &program{
		in: strings.NewReader(stdin), out: &out, errs: &errs, environ: withLongTimeouts(environ, args),
		terminal: slices.Contains(environ, "TERMINAL=1"), grpcLog: func(grpclog.LoggerV2) {},
		etcdctl: slices.Contains(environ, "NAME=etcdctl"),
	}
	code := p.execute(args)
	return result{out.String(), errs.String(), code}
}

// withLongTimeouts raises a command's default timeouts, because the machine may be busy. It does not
// override a timeout that is set, and does nothing if the command prints the sources of its
// settings.
func withLongTimeouts(environ, args []string) []string {
	output := strings.Join(slices.Concat(environ, args), " ")
	if strings.Contains(output, "--debug") || strings.Contains(output, "_DEBUG=") {
		return environ
	}
	for flag, variable := range map[string]string{"--command-timeout": "KVCTL_COMMAND_TIMEOUT", "--dial-timeout": "KVCTL_DIAL_TIMEOUT"} {
		if !strings.Contains(output, flag) && !strings.Contains(output, variable) {
			environ = append(slices.Clone(environ), variable+"=1m")
		}
	}
	return environ
}

// etcdctlToKvctl replaces etcdctl's names with kvctl's.
var etcdctlToKvctl = strings.NewReplacer(`"etcdctl`, `"kvctl`, "'etcdctl ", "'kvctl ", "ETCDCTL_", "KVCTL_")

// quickStart returns an environment in which a short Go program runs in two thirds of the time.
func quickStart() []string { return []string{"GOMAXPROCS=1", "GOGC=off"} }

// runProcess runs another program with the same arguments, and with etcdctl's names for the
// environment variables.
func runProcess(t *testing.T, k exchange, args []string, path string) result {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), serverTimeout)
	defer cancel()
	cmd := exec.CommandContext(ctx, path, args...)
	for _, e := range k.env {
		cmd.Env = append(cmd.Env, strings.Replace(e, "KVCTL_", "ETCDCTL_", 1))
	}
	cmd.Env = append(append(cmd.Env, quickStart()...), "PATH="+os.Getenv("PATH"))
	cmd.Stdin = strings.NewReader(k.stdin())
	var out, errs bytes.Buffer
	cmd.Stdout, cmd.Stderr = &out, &errs
	err := cmd.Run()
	var exit *exec.ExitError
	if err != nil && !errors.As(err, &exit) {
		t.Fatalf("%s %q: %v", path, args, err)
	}
	return result{out.String(), etcdctlToKvctl.Replace(errs.String()), cmd.ProcessState.ExitCode()}
}
