package config

import (
	"fmt"
	"slices"
	"strings"
)

// Setting is an option and its value, as written on a command line.
type Setting struct{ Name, Value string }

// String returns the setting as a line of a file.
func (s Setting) String() string {
	if optionNamed(s.Name).isBoolean() {
		return s.Name + " = " + s.Value
	}
	return s.Name + " = " + tomlText(s.Value)
}

// OnConflict says what Diff does about an option that has another value.
type OnConflict bool

// The answers to a conflict.
const (
	Refuse    OnConflict = false // it is a fault
	Overwrite OnConflict = true  // it is changed, if the file sets it
)

// Diff returns the settings that Edit has to write for a configuration to have them all.
func (c *Config) Diff(settings []Setting, conflict OnConflict) (changes []Setting, faults []error) {
	for _, s := range settings {
		o, from := c.option(s.Name), c.Origin(s.Name)
		has, wanted := o.value, optionNamed(s.Name).value
		remedy := "change it, or take it out"
		if conflict == Overwrite {
			remedy = "take it out there"
		}
		switch err := wanted.set(s.Value); {
		case err != nil:
			faults = append(faults, fmt.Errorf("%s: %q: %w; want %s", s.Name, s.Value, err, o.want()))
		case c.Given(s.Name) && has.text() == wanted.text():
		case !c.Given(s.Name), conflict == Overwrite && from.Layer == FromFile:
			changes = append(changes, s)
		default:
			faults = append(faults, fmt.Errorf("%s: %s is %q, and has to be %q: %s", from, s.Name, has.text(), wanted.text(), remedy))
		}
	}
	return changes, faults
}

// Edit returns the text of a file with settings at its end, under a comment. The lines that
// set the same options are commented out.
func Edit(file []byte, comment string, settings []Setting) []byte {
	lines := strings.SplitAfter(string(file), "\n")
	for _, key := range scanKeys(file) {
		name := strings.ReplaceAll(key.name, "_", "-")
		if !key.table && slices.ContainsFunc(settings, func(s Setting) bool { return s.Name == name }) {
			for i := key.line - 1; i < min(key.last, len(lines)); i++ {
				lines[i] = "# " + lines[i]
			}
		}
	}
	text := strings.Join(lines, "")
	if text != "" && !strings.HasSuffix(text, "\n") {
		text += "\n"
	}
	text += "\n# " + comment + "\n"
	for _, s := range settings {
		text += s.String() + "\n"
	}
	return []byte(text)
}
