package config

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"
)

// jsonFlag selects JSON output for Check and Explain. It is not a configuration option.
const jsonFlag = "--json"

// CheckReport is the JSON form of the result of Check.
type CheckReport struct {
	Valid    bool     `json:"valid"`
	File     string   `json:"file,omitempty"`
	DropIns  []string `json:"drop_ins,omitempty"`
	Faults   Errors   `json:"faults,omitempty"`
	Warnings []string `json:"warnings,omitempty"`
}

// Check validates a configuration and returns a report, which is JSON if args contains --json. The
// status is 0 if the server would start and ExitStatus otherwise. args, environ and readFile are as
// for LoadForTools. If examine is not nil, Check calls it to inspect the resources that the
// configuration refers to, as the server does at startup.
func Check(args, environ []string, readFile ReadFile, examine func(*Config) Errors) (text string, status int) {
	args, asJSON := cutJSON(args)
	c, err := LoadForTools(args, environ, readFile)
	if err == nil && examine != nil {
		if errs := examine(c); len(errs) > 0 {
			err = errs
		}
	}
	report := CheckReport{Valid: err == nil}
	if err != nil && !errors.As(err, &report.Faults) {
		return Usage(nil), 0
	}
	if c != nil {
		c.warnAboutIgnoredDropIns()
		report.Faults = append(report.Faults, c.checkFiles(readFile)...)
		report.Valid = len(report.Faults) == 0
		report.File = c.File
		report.DropIns = c.DropIns
		report.Warnings = c.Warnings
	}
	if !report.Valid {
		status = ExitStatus
	}
	if asJSON {
		return toJSON(report), status
	}
	var b strings.Builder
	for _, e := range report.Faults {
		fmt.Fprintf(&b, "fault: %v\n", e)
	}
	for _, warning := range report.Warnings {
		fmt.Fprintf(&b, "warning: %s\n", warning)
	}
	switch {
	case !report.Valid:
		fmt.Fprintf(&b, "the configuration is not valid\n")
	case report.File != "":
		for _, file := range report.DropIns {
			fmt.Fprintf(&b, "drop-in: %s\n", file)
		}
		fmt.Fprintf(&b, "the configuration is valid (%s)\n", report.File)
	default:
		fmt.Fprintf(&b, "the configuration is valid (no file)\n")
	}
	return b.String(), status
}

// Explanation is the JSON form of the result of Explain.
type Explanation struct {
	File     string            `json:"file,omitempty"`
	Options  []explainedOption `json:"options"`
	Warnings []string          `json:"warnings,omitempty"`
}

type explainedOption struct {
	Section string `json:"section"`
	Key     string `json:"key"`
	Value   string `json:"value"`
	Origin  string `json:"origin"`
}

// Explain returns the value and source of each option, as text or JSON. If the configuration is
// invalid, it returns the report from Check instead.
func Explain(args, environ []string, readFile ReadFile) (text string, status int) {
	plain, asJSON := cutJSON(args)
	c, err := LoadForTools(plain, environ, readFile)
	if err != nil {
		return Check(args, environ, readFile, nil)
	}
	var rows []explainedOption
	for _, s := range sections(c) {
		for _, o := range s.options {
			text := o.value.text()
			if g, ok := o.value.(gates); ok {
				text = g.effective()
			}
			if !o.is(notInFile) {
				rows = append(rows, explainedOption{s.title, o.name, o.redact(text), c.Origin(o.name).String()})
			}
		}
	}
	if asJSON {
		return toJSON(Explanation{c.File, rows, c.Warnings}), 0
	}
	cells := [][3]string{{"OPTION", "VALUE", "ORIGIN"}}
	for _, r := range rows {
		cells = append(cells, [3]string{r.Key, cmp.Or(r.Value, `""`), r.Origin})
	}
	return columns(cells), 0
}

// maxValueWidth is the maximum width of the value column. A longer value shifts the origin in its own
// row only.
const maxValueWidth = 30

// columns formats rows of name, value and origin as an aligned table.
func columns(rows [][3]string) string {
	name, value := 0, 0
	for _, r := range rows {
		name = max(name, utf8.RuneCountInString(r[0]))
		if n := utf8.RuneCountInString(r[1]); n <= maxValueWidth {
			value = max(value, n)
		}
	}
	var b strings.Builder
	for _, r := range rows {
		fmt.Fprintf(&b, "%-*s  %-*s  %s\n", name, r[0], value, r[1], r[2])
	}
	return b.String()
}

// cutJSON removes --json from args and reports whether it was present.
func cutJSON(args []string) (rest []string, found bool) {
	rest = slices.DeleteFunc(slices.Clone(args), func(arg string) bool { return arg == jsonFlag })
	return rest, len(rest) < len(args)
}

func toJSON(v any) string {
	text, err := json.MarshalIndent(v, "", "  ")
	if err != nil {
		panic(fmt.Sprintf("config: %v", err)) // strings and booleans always encode
	}
	return string(text) + "\n"
}
