package config

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"github.com/BurntSushi/toml"

	"kvd/internal/base/shell"
	"kvd/internal/base/textfile"
	"kvd/internal/config/etcdconfig"
)

const flatOptionsHint = "options are flat: name = value, without [table]"

// parseFile applies the options in a configuration file, which is TOML or etcd's YAML.
func (l *loader) parseFile(name string, data []byte) {
	data, err := textfile.Decode(data)
	if err != nil {
		l.rejectFile(atFile(name, position{}).newError("", err.Error(), ""))
		return
	}
	if etcdconfig.LooksLikeYAML(name, data) {
		l.parseEtcdFile(name, data)
		return
	}
	if line := etcdconfig.FirstVariable(data); line > 0 {
		l.rejectFile(atFile(name, position{line, 1}).newError("",
			"this file contains etcd environment variables", "convert it with: kvd import-config --environment-file "+shell.Quote(name)))
		return
	}
	if at, found := findDeepNesting(data); found {
		l.rejectFile(atFile(name, at).newError("", fmt.Sprintf("the nesting exceeds %d levels", maxNesting), flatOptionsHint))
		return
	}
	values := map[string]any{}
	if _, err := toml.Decode(string(data), &values); err != nil {
		l.rejectFile(syntaxError(name, data, err))
		return
	}
	taken := map[string]string{} // maps each option to the key that set it
	for _, k := range scanKeys(data) {
		v, ok := values[k.name]
		if !ok {
			continue // a key inside a table
		}
		from := atFile(name, k.position)
		if k.table {
			l.errs = append(l.errs, from.newError(k.name, "expected an option, found a table", flatOptionsHint))
			continue
		}
		option := strings.ReplaceAll(k.name, "_", "-")
		if earlier, twice := taken[option]; twice {
			l.errs = append(l.errs, from.newError(k.name, fmt.Sprintf("set a second time, after %s", earlier), ""))
			continue
		}
		taken[option] = k.name
		l.fromFile(option, k.name, v, from)
		delete(values, k.name)
	}
}

// rejectFile records an error that makes the whole file unusable.
func (l *loader) rejectFile(why Error) {
	l.unreadable = true
	l.errs = append(l.errs, why)
}

// fromFile sets one option from a TOML value.
func (l *loader) fromFile(name, key string, v any, from location) {
	o := l.names[name]
	if name == unconvertedKey {
		l.errs = append(l.errs, from.newError(key, unconvertedProblem, unconvertedHint))
		return
	}
	if o == nil {
		l.errs = append(l.errs, from.newError(key, "unknown option", suggest(name, l.known)))
		return
	}
	if o.is(notInFile) {
		l.errs = append(l.errs, from.newError(key, "this option cannot be set in the file",
			"use the flag --"+name))
		return
	}
	if n, ok := tomlNumber(v); ok && name == "auto-compaction-retention" { // hours or revisions
		v = n
	}
	text, ok := o.value.toml(v)
	if !ok {
		l.bad[name] = true
		l.places[name] = from
		l.errs = append(l.errs, from.newError(key, "wrong type: "+tomlKind(v), "want "+o.want()))
		return
	}
	l.assignFromFile(o, text, from)
}

// assignFromFile sets an option from a file. If an earlier file has set it to a different value, an edit
// of one of the two would have no effect. That is an error, or a warning if ClusterFile yields.
func (l *loader) assignFromFile(o *option, text string, from location) {
	earlier := l.places[o.name]
	was := o.value.text()
	isRepeated := earlier.Layer == FromFile && earlier.file != from.file && !l.bad[o.name]
	describe := func(err error) string { return fmt.Sprintf("invalid value %q: %v", o.redact(text), err) }
	l.assign(o, text, from, describe)
	switch {
	case !isRepeated || l.bad[o.name] || o.value.text() == was:
	case from.file == ClusterFile(l.config.File) && overridesClusterFile(o.name, was):
		l.assign(o, was, earlier, describe)
		l.config.warn("%s: %s overrides the value in %s; remove one of the two settings", earlier.Place, o.name, from.Place)
	default:
		l.bad[o.name] = true
		l.errs = append(l.errs, from.newError(o.name, "set to a different value in "+earlier.Place,
			"remove one of the two settings"))
	}
}

// tomlKind describes the TOML type of v for an error message.
func tomlKind(v any) string {
	switch v.(type) {
	case string:
		return "a string"
	case bool:
		return "a boolean"
	case int64:
		return "an integer"
	case float64:
		return "a decimal number"
	case []any:
		return "a list with something other than strings"
	case map[string]any, []map[string]any:
		return "a table"
	}
	return "a date or time"
}

// syntaxError converts a TOML parse error to an Error.
func syntaxError(name string, data []byte, err error) Error {
	parse, ok := errors.AsType[toml.ParseError](err)
	if !ok {
		return atFile(name, position{}).newError("", err.Error(), "")
	}
	message := cmp.Or(parse.Message, strings.TrimPrefix(parse.Error(), "toml: "))
	if hasSecret(lineOf(data, parse.Position.Line)) { // the parser's message would quote the secret
		message = "expected value but found something else, which is not shown"
	}
	hint := ""
	if strings.Contains(message, "expected value but found") {
		hint = "strings need quotes"
	}
	return atFile(name, position{parse.Position.Line, max(1, parse.Position.Col)}).newError(parse.LastKey, message, hint)
}

// hasSecret reports whether a line sets a secret option.
func hasSecret(line string) bool {
	key, _, _ := strings.Cut(line, "=")
	o := optionNamed(strings.ReplaceAll(strings.Trim(key, " \t\"'"), "_", "-"))
	return o != nil && o.is(secret)
}

// lineOf returns line n of data, counting from 1.
func lineOf(data []byte, n int) string {
	lines := strings.Split(string(data), "\n")
	return lines[min(max(n, 1), len(lines))-1]
}
