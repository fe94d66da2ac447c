// Package jsonoutput checks what commands print with -w json, and documents it. One table serves both
// purposes, so the reference describes what the commands were seen to print.
package jsonoutput

import (
	"bytes"
	"cmp"
	"context"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os/exec"
	"reflect"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"kvd/internal/testkit"
)

// Rejected is the Row.Schema of a command that has no JSON output.
const Rejected = "rejects `-w json`"

// Row describes one use of a command.
type Row struct {
	Command string // its name, followed by the flags that change the schema
	// Script is a shell script that runs the command. It can put "first" before a command that does not
	// end, to interrupt it after its first output.
	Script string
	// Schema is a value of the type that is printed, or a description. Any JSON matches a description.
	Schema any
	Note   string // for the reference
	Status int
	// Fails is part of the error of a script that cannot get as far as a result.
	Fails string
}

const prelude = `first() {
	: >first.out; "$@" >first.out &
	until [ -s first.out ] || ! kill -0 $!; do sleep 0.02; done
	kill $!; wait $!; cat first.out
}
`

// Cover fails unless each command has a row.
func Cover(t *testing.T, rows []Row, commands []string) {
	t.Helper()
	for _, command := range commands {
		if !slices.ContainsFunc(rows, func(r Row) bool { return r.Command == command }) {
			t.Errorf("%q has no row that describes its output with -w json", command)
		}
	}
}

// Run runs the scripts in order, in dir, and checks their exit statuses and standard output.
func Run(t *testing.T, rows []Row, dir string, environ []string) {
	t.Helper()
	for _, r := range rows {
		ctx, cancel := context.WithTimeout(t.Context(), 4*testkit.Timeout)
		cmd := exec.CommandContext(ctx, "sh", "-c", prelude+r.Script)
		var out, errs bytes.Buffer
		cmd.Dir, cmd.Env, cmd.Stdout, cmd.Stderr = dir, environ, &out, &errs
		cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
		cmd.Cancel = func() error { return syscall.Kill(-cmd.Process.Pid, syscall.SIGKILL) }
		ended := cmd.Run()
		cancel()
		if err := r.check(cmd.ProcessState.ExitCode(), out.Bytes(), errs.String()); err != nil {
			t.Errorf("%s: %v (%v)\n--- output\n%s--- errors\n%s", r.Script, err, ended, &out, &errs)
		}
	}
}

func (r Row) check(status int, out []byte, errs string) error {
	if r.Schema == Rejected {
		r.Status, r.Fails = cmp.Or(r.Status, 4), cmp.Or(r.Fails, "json not supported as output format")
	}
	switch wantsOutput := r.Fails == ""; {
	case status != r.Status || !strings.Contains(errs, r.Fails):
		return fmt.Errorf("want the status %d and the error %q", r.Status, r.Fails)
	case wantsOutput != (len(out) > 0):
		return fmt.Errorf("want output: %t", wantsOutput)
	}
	for values := json.NewDecoder(bytes.NewReader(out)); ; {
		var value json.RawMessage
		switch err := values.Decode(&value); {
		case errors.Is(err, io.EOF):
			return nil
		case err != nil:
			return err
		}
		if _, isDescription := r.Schema.(string); isDescription {
			continue
		}
		if err := match(value, reflect.TypeOf(r.Schema)); err != nil {
			return err
		}
	}
}

// match returns an error if value has a field that the type lacks, lacks a required field, or has a null.
func match(value []byte, schema reflect.Type) error {
	typed := reflect.New(schema).Interface()
	if err := json.Unmarshal(value, typed); err != nil {
		return err
	}
	again, err := json.Marshal(typed)
	var got, want any
	switch err = errors.Join(err, json.Unmarshal(value, &got), json.Unmarshal(again, &want)); {
	case err != nil:
		return err
	case !reflect.DeepEqual(got, want):
		return fmt.Errorf("the schema would give %s", again)
	case bytes.Contains(again, []byte(`":null`)) || got == nil:
		return errors.New("a value is null")
	}
	return nil
}

// Table returns the rows as a Markdown table. Commands with the same output share a line.
func Table(rows []Row) string {
	var outputs []string
	commands := map[string][]string{}
	for _, r := range slices.SortedStableFunc(slices.Values(rows), func(a, b Row) int { return cmp.Compare(a.Command, b.Command) }) {
		output, isDescription := r.Schema.(string)
		if !isDescription {
			output = "`" + describe(reflect.TypeOf(r.Schema)) + "`"
		}
		if r.Note != "" {
			output += ". " + r.Note
		}
		if commands[output] == nil {
			outputs = append(outputs, output)
		}
		commands[output] = append(commands[output], "`"+r.Command+"`")
	}
	text := "\n| Command | Output |\n| --- | --- |\n"
	for _, output := range outputs {
		text += "| " + strings.Join(slices.Compact(commands[output]), ", ") + " | " + output + " |\n"
	}
	return text + "\n"
}

func describe(t reflect.Type) string {
	switch kind := t.Kind(); {
	case kind == reflect.Pointer:
		return describe(t.Elem())
	case t == reflect.TypeFor[time.Time]():
		return "time"
	case kind == reflect.String || t.Implements(reflect.TypeFor[encoding.TextMarshaler]()):
		return "string"
	case kind == reflect.Bool:
		return "bool"
	case t == reflect.TypeFor[[]byte]():
		return "base64"
	case kind == reflect.Slice || kind == reflect.Array:
		return "[" + describe(t.Elem()) + "]"
	case kind == reflect.Map:
		return "{NAME: " + describe(t.Elem()) + "}"
	case kind == reflect.Struct:
		return "{" + strings.Join(fields(t, false), ", ") + "}"
	}
	return "number"
}

func fields(t reflect.Type, allOptional bool) (all []string) {
	for f := range t.Fields() {
		name, options, _ := strings.Cut(f.Tag.Get("json"), ",")
		switch {
		case f.Anonymous && name == "" && f.Type.Kind() == reflect.Pointer:
			all = append(all, fields(f.Type.Elem(), true)...)
		case f.Anonymous && name == "":
			all = append(all, fields(f.Type, allOptional)...)
		case f.IsExported() && name != "-":
			name = cmp.Or(name, f.Name)
			if allOptional || strings.Contains(options, "omit") {
				name += "?"
			}
			kind := describe(f.Type)
			if strings.Contains(options, "string") {
				kind = "string"
			}
			all = append(all, name+": "+kind)
		}
	}
	return all
}
