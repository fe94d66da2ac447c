package config

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"kvd/internal/testkit"
)

//go:generate go test -run ^TestGeneratedFilesAreCurrent$ -update .

var update = flag.Bool("update", false, "write the generated files")

func TestGeneratedFilesAreCurrent(t *testing.T) {
	for name, text := range map[string]string{
		"../../etc/kvd.toml":                    Sample(),
		"../../docs/reference/configuration.md": Reference(),
		"testdata/help.txt":                     Usage([]Subcommand{{"check [flags]", "Checks."}}),
	} {
		if *update {
			testkit.Must(t, os.WriteFile(name, []byte(text), 0o644))
		}
		if data, err := os.ReadFile(name); err != nil || string(data) != text {
			t.Errorf("%s is not current (%v); run go generate ./internal/config", name, err)
		}
	}
}

func TestSampleListsEveryOptionWithItsDefault(t *testing.T) {
	as := mustLoad(t, sources{file: Sample()})
	if reload, restart := Changes(mustLoad(t, sources{}), as); len(reload)+len(restart) > 0 {
		t.Errorf("the sample changes %v %v", reload, restart)
	}
	written := regexp.MustCompile(`(?m)^# ([a-z][a-z0-9-]*) = `).ReplaceAllString(Sample(), "$1 = ")
	c, err := sources{file: written}.load()
	if err != nil {
		t.Fatalf("with every option written out:\n%v", err)
	}
	reload, restart := Changes(mustLoad(t, sources{}), c)
	if len(reload)+len(restart) > 0 {
		t.Errorf("written out, the sample changes %v %v", reload, restart)
	}
	for _, o := range table(new(Config)) {
		if !o.is(notInFile) && !c.Given(o.name) {
			t.Errorf("%s is not in the sample", o.name)
		}
	}
}

func TestCheckReportsValidityAndExitStatus(t *testing.T) {
	for _, c := range []struct {
		args   []string
		status int
		text   string
	}{
		{nil, 0, "the configuration is valid (" + DefaultFile + ")\n"},
		{[]string{"--max-wals=x"}, ExitStatus, "fault: flag --max-wals: "},
		{[]string{"--initial-cluster-state=existing"}, 0, "the configuration is valid"},
		{[]string{"--max-snapshots=1"}, 0, "warning: max-snapshots is deprecated"},
		{[]string{"--help"}, 0, "Usage:"},
	} {
		text, status := Check(c.args, nil, files{DefaultFile: "name = \"a\""}.read, nil)
		if status != c.status || !strings.Contains(text, c.text) {
			t.Errorf("%v: %d\n%s", c.args, status, text)
		}
	}
	text, status := Check([]string{"--json"}, nil, files{DefaultFile: "name = 1\nx = 1"}.read, nil)
	var verdict struct {
		Valid  bool
		Faults []struct {
			File    string
			Line    int
			Key     string
			Problem string
		}
	}
	testkit.Must(t, json.Unmarshal([]byte(text), &verdict))
	if status != ExitStatus || verdict.Valid || len(verdict.Faults) != 2 || verdict.Faults[1].Line != 2 || verdict.Faults[1].Key != "x" {
		t.Errorf("%d %s", status, text)
	}
}

func TestExplainShowsValueAndOrigin(t *testing.T) {
	f := files{DefaultFile: "\nname = \"a\""}
	text, status := Explain([]string{"--max-wals", "7"}, []string{"KVD_MAX_LEARNERS=3"}, f.read)
	if status != 0 {
		t.Fatal(text)
	}
	rows := map[string][]string{}
	for line := range strings.Lines(text) {
		fields := strings.Fields(line)
		rows[fields[0]] = fields[1:]
	}
	for name, want := range map[string][]string{
		"name":         {"a", DefaultFile + ":2:1"},
		"max-wals":     {"7", "flag", "--max-wals"},
		"max-learners": {"3", "environment", "KVD_MAX_LEARNERS"},
		"max-txn-ops":  {"128", "default"},
		"data-dir":     {"/var/lib/kvd", "derived", "from", "kvd.service"},
	} {
		if !slices.Equal(rows[name], want) {
			t.Errorf("%s: %v, want %v", name, rows[name], want)
		}
	}
	text, _ = Explain([]string{"--json"}, nil, f.read)
	var answer struct {
		Options []struct{ Key, Value, Origin string }
	}
	if err := json.Unmarshal([]byte(text), &answer); err != nil || len(answer.Options) < 110 {
		t.Errorf("%d options, %v", len(answer.Options), err)
	}
	if _, status := Explain([]string{"--nonsense"}, nil, f.read); status != ExitStatus {
		t.Errorf("status %d", status)
	}
}

func TestCheckReportsErrorsFromExamine(t *testing.T) {
	found := func(*Config) Errors { return Errors{{Source: "somewhere", Problem: "no key"}} }
	if text, status := Check(nil, nil, files{}.read, found); status != ExitStatus || !strings.Contains(text, "fault: somewhere: no key\n") {
		t.Errorf("%d %s", status, text)
	}
}

// One long value must not push the column of sources off the screen.
func TestExplainFitsATerminal(t *testing.T) {
	text, _ := Explain([]string{"--initial-cluster=a=http://127.0.0.1:1,b=http://127.0.0.1:2,c=http://127.0.0.1:3"}, nil, files{}.read)
	wide := 0
	for line := range strings.Lines(text) {
		if len(strings.TrimSpace(line)) > 100 {
			wide++
		}
		if len(strings.Fields(line)) < 3 {
			t.Errorf("no three columns: %s", line)
		}
	}
	if wide > 4 {
		t.Errorf("%d lines are wider than 100 columns:\n%s", wide, text)
	}
}

func TestChangesSeparatesReloadFromRestart(t *testing.T) {
	running := mustLoad(t, sources{})
	read := mustLoad(t, sources{args: []string{"--log-level=debug", "--max-txn-ops=5"}})
	reload, restart := Changes(running, read)
	if !slices.Equal(reload, []string{"log-level"}) || !slices.Equal(restart, []string{"max-txn-ops"}) {
		t.Errorf("%v %v", reload, restart)
	}
}

func TestMisspellingsAreRecognized(t *testing.T) {
	known := newLoader(nil).known
	for word, want := range map[string]string{
		"listen_client_urls2": "listen-client-urls", "Data-Dir": "data-dir", "anme": "name",
		"hearbeat-interval": "heartbeat-interval", "zzz": "", "x": "",
	} {
		if got := didYouMean(word, known); (want == "" && got != "") || !strings.Contains(got, want) {
			t.Errorf("%s: %q", word, got)
		}
	}
}

func TestReferenceListsEachOptionOnceWithEssentialFirst(t *testing.T) {
	var names []string
	for _, row := range regexp.MustCompile("(?m)^\\| `([a-z0-9-]+)`").FindAllStringSubmatch(Reference(), -1) {
		names = append(names, row[1])
	}
	if all := slices.Sorted(slices.Values(newLoader(nil).known)); !slices.Equal(slices.Sorted(slices.Values(names)), all) {
		t.Fatalf("the reference has %q", names)
	}
	if !slices.Equal(names[:25], essentialOptions()) || !slices.Contains(names[len(names)-2:], "proxy-leasing-prefix") {
		t.Errorf("the order is %q", names)
	}
}

// The functions below generate documents from the table of options for "go generate". See
// TestGeneratedFilesAreCurrent.

// Sample returns the file that the packages install: every option, commented
// out, with its default.
func Sample() string {
	var b strings.Builder
	b.WriteString(`# Configuration of kvd, in TOML.
#
# This file lists every option with its default, commented out. Most clusters
# need only options from the first section. Command-line flags override
# environment variables (such as KVD_NAME for name), which override this file.
# Run "kvd config check" to validate the file, and "kvd config explain" to see
# the source of each value. Generated by "go generate ./internal/config"; see
# docs/reference/configuration.md.
`)
	for _, c := range chapters() {
		fmt.Fprintf(&b, "\n\n# --- %s ---\n", c.title)
		for _, o := range c.options {
			if !o.is(notInFile) {
				fmt.Fprintf(&b, "\n%s%s# %s = %s\n", tomlComment(o.help), tomlComment("Value: "+o.want()+o.remark()), o.name, o.literal())
			}
		}
	}
	return b.String()
}

// Reference returns docs/reference/configuration.md.
func Reference() string {
	var b strings.Builder
	b.WriteString(`# Configuration

<!-- Generated by "go generate ./internal/config"; edit internal/config/options_*.go instead. -->

Each option can be set as a flag (` + "`--max-txn-ops 256`" + `), as an environment variable (` + "`KVD_MAX_TXN_OPS=256`" + `)
or in the configuration file (` + "`max-txn-ops = 256`" + `). Flags override environment variables, which override the
file. Names, defaults and meanings are the same as in etcd 3.7.5, except for options marked *kvd*.

Most clusters need only the [essential](#essential) options, and ` + "`kvd cluster create`" + ` sets the addresses and
certificates among them. The [rarely needed](#rarely-needed) options are listed last.

- **The configuration file** is in TOML format. kvd reads the file given with ` + "`--config-file`" + `, or
  ` + "`" + DefaultFile + "`" + ` if it exists. All options are top-level keys, and ` + "`_`" + ` may be used in place of ` + "`-`" + `.
  A list is a TOML array or a comma-separated string. A duration is a string such as ` + "`\"100ms\"`" + `; options that
  etcd measures in milliseconds or seconds also accept an integer. A size is an integer number of bytes or a
  string such as ` + "`\"2GiB\"`" + `.
- **Drop-in files** are the ` + "`*.toml`" + ` files in the directory that has the file's name plus ` + "`.d`" + `, such as
  ` + "`" + DropInDir(DefaultFile) + "`" + `. kvd reads them together with the file. An option that has different values in two
  files is an error, except that the [defaults of ` + "`kvd cluster`" + `](../guides/configuration.md#drop-in-files) yield.
- **Flags** use etcd's syntax: ` + "`--flag value`" + ` or ` + "`--flag=value`" + `, with one or two dashes.
  Boolean flags must be written as ` + "`--flag`" + ` or ` + "`--flag=false`" + `.
- **Environment variables** that are empty are treated as unset. kvd ignores ` + "`ETCD_…`" + ` variables and warns about them,
  unless it is [invoked as etcd](compatibility.md#running-under-etcds-names). It does not bootstrap a member while an ignored
  ` + "`ETCD_DATA_DIR`" + ` or ` + "`ETCD_INITIAL_CLUSTER`" + ` contradicts the default of an option that is not set.
- **Paths** of certificates and keys, including the keys in ` + "`auth-token`" + `, may be written as ` + "`credential:NAME`" + ` to
  use the credential that systemd passes with ` + "`LoadCredential=NAME:…`" + `.
- **Errors** are all reported at once, with file, line and column, and kvd exits with status 78.
  ` + "`kvd config check`" + ` reports them without starting the server, and ` + "`kvd config explain`" + ` prints each value and its
  source. Both accept ` + "`-w json`" + `. When run from a terminal, these commands and ` + "`kvd member rejoin`" + ` do not check
  credentials, and they assume the data directory of the packaged units: ` + "`/var/lib/kvd`" + ` for ` + "`/etc/kvd/kvd.toml`" + `,
  and ` + "`/var/lib/kvd/NAME`" + ` for ` + "`/etc/kvd/NAME.toml`" + `.
- **A joining host** gets the options marked *inherited* [from its cluster](../guides/cluster-membership.md#add-a-member).
- **SIGHUP** reloads the configuration and applies the options marked *reloadable*.
`)
	for _, c := range chapters() {
		fmt.Fprintf(&b, "\n## %s\n\n| Option | Value | Default | Meaning |\n| --- | --- | --- | --- |\n", c.title)
		for _, o := range c.options {
			byDefault := ""
			if o.defaultText != "" {
				byDefault = "`" + o.defaultText + "`"
			}
			fmt.Fprintf(&b, "| `%s` | %s | %s | %s%s |\n", o.name, cell(o.want()), cell(byDefault), cell(o.help), cell(o.marks()))
		}
	}
	return b.String()
}

// marks returns the markers that the reference appends to an option's description.
func (o *option) marks() string {
	text := ""
	if o.is(kvdOnly) {
		text += " *kvd*"
	}
	if o.isInherited() {
		text += " *inherited*"
	}
	if o.is(reloadable) {
		text += " *reloadable*"
	}
	if o.is(notInFile) {
		text += " *not in the file*"
	}
	return text
}

// cell escapes text for a cell of a Markdown table.
func cell(text string) string { return strings.ReplaceAll(text, "|", `\|`) }
