package etcdconfig

import (
	"bytes"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"

	"kvd/internal/base/textfile"
	"kvd/internal/systemd"
)

// readFunc is os.ReadFile or a test double.
type readFunc = func(name string) ([]byte, error)

// invocation holds the flags and environment variables with which etcd was started.
type invocation struct {
	schema           Schema
	source           string
	variables, flags []assignment
}

// assignment is a flag or a variable as it was written.
type assignment struct {
	name, text string
	from       Place
}

// variablePlace returns the location of a variable in a file.
func variablePlace(file string, line int, name string) Place {
	return Place{fmt.Sprintf("%s:%d (%s)", textfile.OneLine(file), line, name), file, line, 1}
}

var (
	variableLine = regexp.MustCompile(`(?m)^[ \t]*(export[ \t]+)?ETCD_[A-Z0-9_]+[ \t]*=`)
	sectionLine  = regexp.MustCompile(`(?m)^\[(Unit|Service|Install)\]\s*$`)
)

// FirstVariable returns the number of the first line that sets an ETCD_ variable, or 0 if there is
// none.
func FirstVariable(text []byte) (line int) {
	at := variableLine.FindIndex(text)
	if at == nil {
		return 0
	}
	return 1 + bytes.Count(text[:at[0]], []byte("\n"))
}

// ReadFile reads an etcd configuration and detects its format: an etcd configuration file (YAML or
// JSON), a file of ETCD_ variables, a systemd unit or a pod manifest.
func (schema Schema) ReadFile(name string, read readFunc) (*Config, error) {
	text, err := readText(name, read)
	switch {
	case err != nil:
		return nil, err
	case sectionLine.MatchString(text):
		return schema.importUnit(name, text, read)
	case variableLine.MatchString(text):
		return schema.ReadEnvironmentFile(name, read)
	}
	if root, err := parseYAML([]byte(text)); err == nil && isPod(root) {
		return schema.importPod(name, root, read)
	}
	return schema.importYAML(name, []byte(text))
}

// readText reads a file and decodes it to UTF-8.
func readText(name string, read readFunc) (string, error) {
	data, err := read(name)
	if err != nil {
		return "", err
	}
	data, err = textfile.Decode(data)
	if err != nil {
		return "", fmt.Errorf("%s: %w", name, err)
	}
	return string(data), nil
}

// ReadEnvironmentFile reads the ETCD_ variables in a file written for EnvironmentFile= or for a
// shell.
func (schema Schema) ReadEnvironmentFile(name string, read readFunc) (*Config, error) {
	text, err := readText(name, read)
	if err != nil {
		return nil, err
	}
	s := invocation{schema: schema, source: name}
	if err := s.addEnvironmentFile(name, text); err != nil {
		return nil, err
	}
	if len(s.variables) == 0 {
		hint := ""
		if LooksLikeYAML(name, []byte(text)) {
			hint = "; it looks like an etcd configuration file, so pass it without --environment-file"
		}
		return nil, fmt.Errorf("%s: %w: it sets no ETCD_ variable%s", name, errNotEtcdConfig, hint)
	}
	return s.resolve(read)
}

// ReadEnvironment reads the ETCD_ variables among NAME=value pairs.
func (schema Schema) ReadEnvironment(environ []string, read readFunc) (*Config, error) {
	s := invocation{schema: schema, source: "the environment"}
	for _, pair := range slices.Sorted(slices.Values(environ)) {
		if name, text, _ := strings.Cut(pair, "="); strings.HasPrefix(name, "ETCD_") {
			s.variables = append(s.variables, assignment{name, text, Place{Text: "environment " + name}})
		}
	}
	if len(s.variables) == 0 {
		return nil, fmt.Errorf("the environment: %w: it has no ETCD_ variable", errNotEtcdConfig)
	}
	return s.resolve(read)
}

// addEnvironmentFile adds the variables in a file. It rejects lines that a shell and systemd would
// parse differently, because the value that etcd received is then unknown.
func (inv *invocation) addEnvironmentFile(name, text string) error {
	var errs []error
	for _, v := range systemd.ParseEnvironmentFile(text) {
		switch {
		case !strings.HasPrefix(v.Name, "ETCD_"):
		case v.Warning != "":
			errs = append(errs, fmt.Errorf("%s:%d: %s: %s", name, v.Line, v.Name, v.Warning))
		default:
			inv.variables = append(inv.variables, assignment{v.Name, v.Value, variablePlace(name, v.Line, v.Name)})
		}
	}
	return errors.Join(errs...)
}

// addFlags adds the flags in a command line. A flag's value may be in the next word.
func (inv *invocation) addFlags(words []located) error {
	for len(words) > 0 {
		first := words[0]
		name, text, given, ok := SplitFlag(first.text)
		if !ok {
			return fmt.Errorf("%q is not a flag", first.text)
		}
		words = words[1:]
		switch next := len(words) > 0 && !strings.HasPrefix(words[0].text, "-"); {
		case given:
		case next && !inv.schema.Options[name].Boolean:
			text, words = words[0].text, words[1:]
		default:
			text = "true"
		}
		inv.flags = append(inv.flags, assignment{name, text, Place{Text: first.place + " --" + name}})
	}
	return nil
}

// resolve computes the effective configuration from the flags and variables, as etcd would.
func (inv *invocation) resolve(read readFunc) (*Config, error) {
	variables := lastOf(inv.variables)
	file, others := assignment{}, 0
	for _, w := range slices.Concat(variables, inv.flags) {
		if w.name == "ETCD_CONFIG_FILE" || w.name == "config-file" {
			file = w
			continue
		}
		others++
	}
	if file.text != "" {
		text, err := readText(file.text, read)
		if err != nil {
			return nil, fmt.Errorf("read the etcd configuration file named by %s: %w", file.from.Text, err)
		}
		c := inv.schema.newConfig(file.text)
		if others > 0 {
			c.lose(NoEffect, file.from, "etcd reads %s instead, and none of the other variables and flags",
				textfile.OneLine(file.text))
		}
		if err := c.readYAML([]byte(text)); err != nil {
			return nil, fmt.Errorf("%s: %w", c.Source, err)
		}
		return c.withDataDir(), nil
	}
	c := inv.schema.newConfig(inv.source)
	for _, v := range variables {
		c.set(strings.ToLower(strings.ReplaceAll(strings.TrimPrefix(v.name, "ETCD_"), "_", "-")), v.text, v.from)
	}
	for _, flag := range inv.flags {
		delete(c.Settings, flag.name) // a flag overrides a variable, which is not a loss
		c.set(flag.name, flag.text, flag.from)
	}
	c.translateV34()
	return c.withDataDir(), nil
}

// lastOf returns the last assignment for each name. It omits empty ones, because etcd treats an
// empty variable as unset.
func lastOf(all []assignment) []assignment {
	last := map[string]int{}
	for i, w := range all {
		last[w.name] = i
	}
	var kept []assignment
	for i, w := range all {
		if last[w.name] == i && w.text != "" {
			kept = append(kept, w)
		}
	}
	return kept
}

// SplitFlag splits a flag into name and value as etcd does. given reports whether it has a value,
// and ok is false if arg is not a flag.
func SplitFlag(arg string) (name, text string, given, ok bool) {
	name, ok = strings.CutPrefix(arg, "-")
	if !ok || name == "" {
		return "", "", false, false
	}
	name = strings.TrimPrefix(name, "-")
	if name == "" || name[0] == '-' || name[0] == '=' {
		return "", "", false, false
	}
	name, text, given = strings.Cut(name, "=")
	return name, text, given, true
}

// ReadProcess reads the configuration of a running etcd from its arguments, without the program
// name, and its environment. source names the process.
func (schema Schema) ReadProcess(source string, args, environ []string, read readFunc) (*Config, error) {
	s := invocation{schema: schema, source: source}
	for _, pair := range environ {
		if name, text, _ := strings.Cut(pair, "="); strings.HasPrefix(name, "ETCD_") {
			s.variables = append(s.variables, assignment{name, text, Place{Text: "etcd's variable " + name}})
		}
	}
	var words []located
	for _, arg := range args {
		words = append(words, located{arg, "etcd's flag"})
	}
	if err := s.addFlags(words); err != nil {
		return nil, err
	}
	return s.resolve(read)
}
