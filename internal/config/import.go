package config

import (
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"strings"

	"kvd/internal/base/prose"
	"kvd/internal/base/textfile"
	"kvd/internal/config/etcdconfig"
)

// unconvertedKey is the key under which import-config lists the settings that it could not convert. It
// is not an option, so kvd does not start until the operator has reviewed and removed it.
const (
	unconvertedKey     = "not-taken-over"
	unconvertedProblem = "import-config could not convert all of the etcd configuration"
	unconvertedHint    = "review the listed settings, then remove this key"
)

// Imported is an etcd configuration converted to a kvd configuration file.
type Imported struct {
	Text   string // TOML, with a comment on every setting
	Lost   []string
	Secret bool   // only root and the service should read it
	Errors Errors // errors that "kvd config check" reports for Text
}

// ImportFile converts an etcd configuration. The file may be an etcd configuration file, a file of
// ETCD_ variables, a systemd unit or a pod manifest.
func ImportFile(name string, read ReadFile) (*Imported, error) {
	return toFile(etcdSchema().ReadFile(name, read))
}

// ImportEnvironmentFile converts the ETCD_ variables in a file.
func ImportEnvironmentFile(name string, read ReadFile) (*Imported, error) {
	return toFile(etcdSchema().ReadEnvironmentFile(name, read))
}

// ImportEnvironment converts the ETCD_ variables in a list of NAME=value pairs.
func ImportEnvironment(environ []string, read ReadFile) (*Imported, error) {
	return toFile(etcdSchema().ReadEnvironment(environ, read))
}

// toFile generates the TOML text and validates it.
func toFile(from *etcdconfig.Config, err error) (*Imported, error) {
	if err != nil {
		return nil, err
	}
	imported := &Imported{}
	var body, head strings.Builder
	for _, s := range sections(new(Config)) {
		given := slices.DeleteFunc(s.options, func(o *option) bool { return from.Settings[o.name] == nil })
		if len(given) > 0 {
			fmt.Fprintf(&body, "\n# --- %s ---\n", s.title)
		}
		for _, o := range given {
			imported.Secret = imported.Secret || o.is(secret)
			o.writeSetting(&body, from.Settings[o.name])
		}
	}
	warnings := imported.check(body.String())
	unconvertedLines := imported.addLosses(from.Lost)
	fmt.Fprintf(&head, "# kvd configuration, converted from %s by \"kvd import-config\".\n", from.Source)
	head.WriteString("# Options not listed here have their defaults, as in etcd. " +
		"See docs/reference/configuration.md for all options.\n")
	writeList(&head, "Not converted:", imported.Lost)
	writeList(&head, `Reported by "kvd config check":`, warnings)
	imported.Text = head.String() + unconvertedLines + body.String()
	return imported, nil
}

// addLosses records the settings that were not converted. If any of them would make kvd behave
// differently from etcd, it returns TOML lines that prevent kvd from starting.
func (m *Imported) addLosses(lost []etcdconfig.Loss) string {
	items := ""
	for _, l := range lost {
		text := textfile.OneLine(l.From.Text + ": " + l.Why)
		m.Lost = append(m.Lost, text)
		if l.Effect != etcdconfig.NoEffect {
			items += "  " + tomlText(text) + ",\n"
		}
	}
	if items == "" {
		return ""
	}
	m.Errors = append(m.Errors, Error{
		Source:     "the new file",
		Key:        unconvertedKey,
		Problem:    unconvertedProblem,
		Suggestion: unconvertedHint,
	})
	return "\n# kvd does not start while these lines are present. Review each setting, then remove them.\n" +
		unconvertedKey + " = [\n" + items + "]\n"
}

// writeList writes a comment with a title and items, if there are any.
func writeList(b *strings.Builder, title string, items []string) {
	if len(items) > 0 {
		b.WriteString("#\n# " + title + "\n")
	}
	for _, item := range items {
		b.WriteString("# - " + strings.Join(prose.Wrap(textfile.OneLine(item), 74), "\n#   ") + "\n")
	}
}

// check loads text as the server would, records any errors and returns the messages.
func (m *Imported) check(text string) (warnings []string) {
	const name = "the new file"
	c, err := Load([]string{"--config-file=" + name}, nil, func(string) ([]byte, error) { return []byte(text), nil })
	if c == nil {
		if !errors.As(err, &m.Errors) {
			m.Errors = Errors{{Source: name, Problem: err.Error()}}
		}
		for _, f := range m.Errors {
			f.Source = name
			warnings = append(warnings, f.Error())
		}
		return warnings
	}
	return c.Warnings
}

// writeSetting writes an option, preceded by comments with its help text and source.
func (o *option) writeSetting(b *strings.Builder, s *etcdconfig.Setting) {
	v := o.value
	byDefault := optionNamed(o.name).value
	valid := v.set(s.Text) == nil
	origin := "Set by " + s.From.Text
	if s.From.Text == "" {
		origin = "Not set"
	}
	if valid && o.defaultText != "" && byDefault.set(o.defaultText) == nil && v.text() == byDefault.text() {
		origin += "; it is the default"
	}
	if s.Remark != "" {
		origin += "; NB: " + s.Remark
	}
	literal := tomlText(s.Text)
	if valid {
		literal = tomlValue(v, s.Text)
	}
	fmt.Fprintf(b, "\n%s%s%s = %s\n", tomlComment(o.help), tomlComment(textfile.OneLine(origin)+"."), o.name, literal)
}

// tomlValue formats v, which was set from text, as a TOML value.
func tomlValue(v value, text string) string {
	switch v.(type) {
	case boolean, number[int], number[uint], number[uint32], number[uint64], wholeUnits, size:
		return v.text()
	case set, list, urls, ciphers:
		var all []string
		for _, item := range items(text) {
			all = append(all, tomlText(item))
		}
		return "[" + strings.Join(all, ", ") + "]"
	}
	return tomlText(text)
}

// tomlText quotes text as a TOML basic string.
func tomlText(text string) string {
	var b strings.Builder
	b.WriteByte('"')
	for _, r := range text {
		switch {
		case r == '"' || r == '\\':
			b.WriteByte('\\')
			b.WriteRune(r)
		case r < ' ' || r == 0x7f:
			fmt.Fprintf(&b, `\u%04X`, r)
		default:
			b.WriteRune(r)
		}
	}
	b.WriteByte('"')
	return b.String()
}

// EtcdProcess describes how a running etcd was started.
type EtcdProcess struct {
	Source  string   // names the process in comments
	Args    []string // without the program name
	Environ []string
	Dir     string // the working directory
}

// ImportProcess converts the configuration of a running etcd member. Relative paths become
// absolute. A setting that kvd cannot honor is reported in Errors, unless it only affects a first
// start.
func ImportProcess(p EtcdProcess, read ReadFile) (*Imported, error) {
	from, err := etcdSchema().ReadProcess(p.Source, p.Args, p.Environ, func(name string) ([]byte, error) {
		return read(p.absolute(name))
	})
	if err != nil {
		return nil, err
	}
	delete(from.Settings, "logger") // It only chooses between logging libraries of etcd 3.4.
	for name, s := range from.Settings {
		if o := optionNamed(name); o.accepts == "path" && !filepath.IsAbs(s.Text) {
			s.Text = p.absolute(s.Text)
			s.Remark = "it was relative to etcd's working directory"
		}
	}
	var errs Errors
	for i, l := range from.Lost {
		if l.Effect == etcdconfig.OnEveryStart {
			errs = append(errs, Error{
				Source: l.From.Text, Problem: strings.TrimPrefix(l.Why, etcdconfig.RejectedPrefix),
				Suggestion: "kvd does not accept this setting, so change it and restart etcd",
			})
		}
		from.Lost[i].Effect = etcdconfig.NoEffect
		from.Lost[i].Why = strings.TrimPrefix(l.Why, etcdconfig.RejectedPrefix)
	}
	imported, err := toFile(from, nil)
	if err == nil {
		imported.Errors = append(errs, imported.Errors...)
	}
	return imported, err
}

func (p EtcdProcess) absolute(name string) string {
	if filepath.IsAbs(name) {
		return name
	}
	return filepath.Join(p.Dir, name)
}

// Files returns the absolute paths of the certificates, keys and log files that c names.
func (c *Config) Files() (files []string) {
	for _, s := range sections(c) {
		for _, o := range s.options {
			if !slices.Contains([]string{"data-dir", "wal-dir", "config-file", "local-socket"}, o.name) {
				files = append(files, o.paths(c)...)
			}
		}
	}
	slices.Sort(files)
	return slices.DeleteFunc(slices.Compact(files), func(file string) bool { return !filepath.IsAbs(file) })
}
