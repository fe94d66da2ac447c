package etcdconfig

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"kvd/internal/base/shell"
	"kvd/internal/base/textfile"
	"kvd/internal/systemd"
)

// unitDirs returns the directories for units and drop-ins, in order of decreasing precedence.
func unitDirs() []string {
	return []string{
		"/etc/systemd/system", "/run/systemd/system", "/usr/local/lib/systemd/system",
		"/usr/lib/systemd/system", "/lib/systemd/system",
	}
}

// unit holds the settings of a systemd unit that determine how its service starts.
type unit struct {
	name        string // file name without the directory
	read        readFunc
	environment map[string]assignment
	files       []located
	commands    []located
}

// located is a word or value with its location.
type located struct{ text, place string }

// importUnit reads the command and the variables of a unit.
func (schema Schema) importUnit(name, text string, read readFunc) (*Config, error) {
	u := &unit{name: filepath.Base(name), read: read, environment: map[string]assignment{}}
	if err := u.addFile(name, text); err != nil {
		return nil, err
	}
	if err := u.addDropIns(name); err != nil {
		return nil, err
	}
	s := invocation{schema: schema, source: name}
	for _, name := range slices.Sorted(maps.Keys(u.environment)) {
		s.variables = append(s.variables, u.environment[name])
	}
	if err := u.readFiles(&s); err != nil {
		return nil, err
	}
	if len(u.commands) != 1 {
		return nil, fmt.Errorf("%s: it has %d commands (ExecStart=); expected exactly one, which starts etcd",
			name, len(u.commands))
	}
	if err := u.command(&s, u.commands[0]); err != nil {
		return nil, fmt.Errorf("%s: %w", u.commands[0].place, err)
	}
	s.variables = slices.DeleteFunc(s.variables, func(w assignment) bool { return !strings.HasPrefix(w.name, "ETCD_") })
	return s.resolve(read)
}

// addFile adds the settings of one file.
func (u *unit) addFile(file, text string) error {
	for _, set := range systemd.ParseUnit(text) {
		if set.Section != "Service" {
			continue
		}
		at := located{place: fmt.Sprintf("%s:%d (%s)", textfile.OneLine(file), set.Line, set.Name)}
		lists := map[string]*[]located{"EnvironmentFile": &u.files, "ExecStart": &u.commands}
		list := lists[set.Name]
		switch {
		case set.Name != "Environment" && list == nil:
			continue
		case set.Value == "" && list == nil:
			clear(u.environment)
			continue
		case set.Value == "":
			*list = nil
			continue
		}
		value, err := u.specifiers(set.Value)
		if err != nil {
			return fmt.Errorf("%s: %w", at.place, err)
		}
		at.text = value
		if list != nil {
			*list = append(*list, at)
			continue
		}
		words, err := systemd.SplitWords(value)
		if err != nil {
			return fmt.Errorf("%s: %w", at.place, err)
		}
		for _, w := range words {
			name, text, _ := strings.Cut(w, "=")
			u.environment[name] = assignment{name, text, Place{fmt.Sprintf("%s:%d:1", file, set.Line), file, set.Line, 1}}
		}
	}
	return nil
}

// addDropIns reads the drop-ins in NAME.d next to the unit. If the unit is in one of systemd's
// directories, it searches all of them.
func (u *unit) addDropIns(file string) error {
	dirs := []string{filepath.Dir(file)}
	if slices.Contains(unitDirs(), dirs[0]) {
		dirs = unitDirs()
	}
	byName := map[string]string{}
	for _, dir := range dirs {
		found, err := filepath.Glob(filepath.Join(dir, u.name+".d", "*.conf"))
		if err != nil {
			return err
		}
		for _, path := range found {
			if byName[filepath.Base(path)] == "" {
				byName[filepath.Base(path)] = path
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(byName)) {
		text, err := readText(byName[name], u.read)
		if err == nil {
			err = u.addFile(byName[name], text)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// readFiles adds the variables from EnvironmentFile=, which override Environment=.
func (u *unit) readFiles(s *invocation) error {
	for _, f := range u.files {
		name, optional := strings.CutPrefix(f.text, "-")
		text, err := readText(name, u.read)
		if optional && errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return fmt.Errorf("%s: %w", f.place, err)
		}
		for _, v := range systemd.ParseEnvironmentFile(text) {
			if v.ShellOnly { // only systemd reads this file, so there is no ambiguity
				continue
			}
			s.variables = append(s.variables, assignment{v.Name, v.Value, variablePlace(name, v.Line, v.Name)})
		}
	}
	return nil
}

// command reads the flags of a command line that starts etcd.
func (u *unit) command(s *invocation, c located) error {
	words, err := systemd.SplitWords(strings.TrimLeft(c.text, "@-:+!"))
	if err != nil {
		return err
	}
	inShell, wrapped := shellCommand(u.expand(words, s.variables))
	if wrapped {
		words = inShell
	}
	if len(words) == 0 || !strings.Contains(filepath.Base(words[0]), "etcd") {
		remedy := "replace it with the etcd command that it runs"
		for _, f := range u.files { // as in the CentOS and Fedora units
			remedy += ", or import only the variables: --environment-file " + shell.Quote(strings.TrimPrefix(f.text, "-"))
		}
		return errors.New("it does not start etcd itself; " + remedy)
	}
	words = u.expand(words[1:], s.variables)
	if len(words) > 0 && !strings.HasPrefix(words[0], "-") {
		return fmt.Errorf("it does not start a member (%s); see kvd gateway for etcd's gateway, and the proxy option "+
			"in kvd.toml for grpc-proxy", words[0])
	}
	var given []located
	for _, w := range words {
		given = append(given, located{w, c.place})
	}
	return s.addFlags(given)
}

// plainScript matches a shell script that runs one command with literal arguments, and captures that
// command. The units of Fedora, PGDG and autobase use a shell only to set GOMAXPROCS.
var plainScript = regexp.MustCompile(`^(?:GOMAXPROCS=\$\(nproc\) +)?(?:exec +)?(/?[\w./-]+(?: [\w ./:,=@%+"'-]*)?)$`)

// shellCommand returns the command that "sh -c SCRIPT" runs. It returns false if words is another
// command, or if only a shell can tell what the script does.
func shellCommand(words []string) ([]string, bool) {
	if len(words) != 3 || words[1] != "-c" || !slices.Contains([]string{"sh", "bash"}, filepath.Base(words[0])) {
		return nil, false
	}
	match := plainScript.FindStringSubmatch(words[2])
	if match == nil {
		return nil, false
	}
	command, err := systemd.SplitWords(match[1])
	return command, err == nil
}

var reference = regexp.MustCompile(`\$\$|\$\{[A-Za-z_][A-Za-z0-9_]*\}`)

// expand substitutes variables as systemd does. $NAME as a whole word is split into words, and
// ${NAME} is replaced within its word.
func (u *unit) expand(words []string, variables []assignment) []string {
	values := map[string]string{}
	for _, v := range variables {
		values[v.name] = v.text
	}
	var all []string
	for _, w := range words {
		if name, whole := strings.CutPrefix(w, "$"); whole && name != "" && name[0] != '{' && name[0] != '$' {
			parts, err := systemd.SplitWords(values[name])
			if err != nil {
				parts = strings.Fields(values[name])
			}
			all = append(all, parts...)
			continue
		}
		all = append(all, reference.ReplaceAllStringFunc(w, func(r string) string {
			if r == "$$" {
				return "$"
			}
			return values[r[2:len(r)-1]]
		}))
	}
	return all
}

// specifiers expands systemd specifiers such as %H.
func (u *unit) specifiers(text string) (string, error) {
	var b strings.Builder
	plain := strings.TrimSuffix(u.name, filepath.Ext(u.name))
	prefix, instance, _ := strings.Cut(plain, "@")
	for i := 0; i < len(text); i++ {
		if text[i] != '%' || i+1 == len(text) {
			b.WriteByte(text[i])
			continue
		}
		i++
		switch text[i] {
		case '%':
			b.WriteByte('%')
		case 'H', 'l':
			host, err := os.Hostname()
			if err != nil {
				return "", err
			}
			if text[i] == 'l' {
				host, _, _ = strings.Cut(host, ".")
			}
			b.WriteString(host)
		case 'n':
			b.WriteString(u.name)
		case 'N':
			b.WriteString(plain)
		case 'p':
			b.WriteString(prefix)
		case 'i', 'I':
			if instance == "" {
				return "", fmt.Errorf("%%%c stands for the name of an instance; replace it with that name", text[i])
			}
			b.WriteString(instance)
		default:
			return "", fmt.Errorf("cannot expand the specifier %%%c; replace it with its value", text[i])
		}
	}
	return b.String(), nil
}
