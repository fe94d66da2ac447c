package config

import (
	"fmt"
	"slices"
	"strings"
)

// Setting is an option and its value in command-line syntax.
type Setting struct{ Name, Value string }

// String formats the setting as a line of TOML.
func (s Setting) String() string {
	v := optionNamed(s.Name).value
	switch v.(type) {
	case boolean, number[int], number[uint], number[uint32], number[uint64], wholeUnits, size:
		if v.set(s.Value) == nil {
			return s.Name + " = " + v.text()
		}
	}
	return s.Name + " = " + tomlText(s.Value)
}

// OnConflict specifies how Diff handles an option that is already set to a different value.
type OnConflict bool

// The ways to handle a conflict.
const (
	Reject    OnConflict = false // report an error
	Overwrite OnConflict = true  // change the value if it comes from the file
)

// Diff returns the subset of settings that Edit must write for the configuration to contain all of
// them.
func (c *Config) Diff(settings []Setting, conflict OnConflict) (changes []Setting, errs []error) {
	for _, s := range settings {
		o := c.option(s.Name)
		from := c.Origin(s.Name)
		has := o.value
		wanted := optionNamed(s.Name).value
		remedy := "change or remove it"
		if conflict == Overwrite {
			remedy = "remove it there"
		}
		switch err := wanted.set(s.Value); {
		case err != nil:
			errs = append(errs, fmt.Errorf("%s: %q: %w; want %s", s.Name, s.Value, err, o.want()))
		case c.Given(s.Name) && has.text() == wanted.text():
		case !c.Given(s.Name), conflict == Overwrite && from.Layer == FromFile:
			changes = append(changes, s)
		default:
			errs = append(errs, fmt.Errorf("%s: %s is %q, but must be %q: %s", from, s.Name, has.text(), wanted.text(), remedy))
		}
	}
	return changes, errs
}

// Sets reports whether the contents of a file set an option.
func Sets(file []byte, option string) bool {
	return slices.ContainsFunc(scanKeys(file), func(key keyAt) bool { return key.sets(option) })
}

func (k keyAt) sets(option string) bool {
	return !k.table && strings.ReplaceAll(k.name, "_", "-") == option
}

// CommentOut returns the contents of file with the lines commented out that set the same options as
// settings.
func CommentOut(file []byte, settings []Setting) []byte {
	lines := strings.SplitAfter(string(file), "\n")
	for _, key := range scanKeys(file) {
		if slices.ContainsFunc(settings, func(s Setting) bool { return key.sets(s.Name) }) {
			for i := key.line - 1; i < min(key.last, len(lines)); i++ {
				lines[i] = "# " + lines[i]
			}
		}
	}
	return []byte(strings.Join(lines, ""))
}

// Edit returns the contents of file with the comment and the settings appended. It comments out
// existing lines that set the same options.
func Edit(file []byte, comment string, settings []Setting) []byte {
	text := string(CommentOut(file, settings))
	if text != "" && !strings.HasSuffix(text, "\n") {
		text += "\n"
	}
	text += "\n# " + comment + "\n"
	for _, s := range settings {
		text += s.String() + "\n"
	}
	return []byte(text)
}
