package systemd

import (
	"regexp"
	"strings"
)

// Variable is an assignment in a file that a unit loads with EnvironmentFile=. Shells often source
// the same files, and may parse a different value.
type Variable struct {
	Name, Value string
	Line        int
	Warning     string // if a shell would parse a different value, the reason and the remedy
	ShellOnly   bool   // systemd ignores the line
}

// blanks separate words, and lineBreaks separate lines.
const (
	blanks     = " \t"
	lineBreaks = "\n\r"
)

// ParseEnvironmentFile parses an environment file as systemd does. It also returns variables that
// only a shell would set, such as those after "export". If a variable appears more than once, the
// last value applies.
func ParseEnvironmentFile(text string) []Variable {
	r := environmentReader{text: text, line: 1}
	var all []Variable
	for {
		r.skip(blanks + lineBreaks)
		if r.pos == len(r.text) {
			return all
		}
		begin, line := r.pos, r.line
		if strings.IndexByte("#;", r.text[r.pos]) >= 0 {
			if hidden := r.skipComment(); hidden != "" {
				all = append(all, Variable{
					Name: hidden, Line: line + 1, ShellOnly: true,
					Warning: "systemd treats the line as part of the preceding comment, which ends in a backslash; " +
						"remove the backslash",
				})
			}
			continue
		}
		name, ok := r.readName()
		if !ok {
			continue
		}
		v := Variable{Name: name, Line: line}
		closed := false
		v.Value, closed = r.readValue()
		v.compareWithShell(r.text[begin:r.pos])
		if !closed {
			v.Warning = "a quote is not closed; add the closing quote"
		}
		if variableName.MatchString(v.Name) {
			all = append(all, v)
		}
	}
}

var variableName = regexp.MustCompile(`^[A-Za-z_][A-Za-z0-9_]*$`)

// compareWithShell sets Warning if a shell reads the line differently.
func (v *Variable) compareWithShell(raw string) {
	s := parseShell(raw)
	if !s.isSet { // A shell would not set a variable on this line.
		return
	}
	if !variableName.MatchString(v.Name) {
		v.Name = s.name
		v.Value = s.value
		v.ShellOnly = true
	}
	switch {
	case s.hasMore:
		v.Warning = "a shell sets several variables on this line; write one assignment per line"
	case s.expands:
		v.Warning = "a shell expands $, ` and ~, but systemd does not; write the literal value"
	case s.value != v.Value && s.hasComment:
		v.Warning = "systemd treats the trailing comment as part of the value; move the comment to its own line"
	case s.value != v.Value:
		v.Warning = "a shell and systemd parse the value differently; quote the whole value"
	}
}

// environmentReader reads a file by systemd's rules.
type environmentReader struct {
	text string
	pos  int
	line int
}

func (r *environmentReader) next() byte {
	c := r.text[r.pos]
	if c == '\n' {
		r.line++
	}
	r.pos++
	return c
}

func (r *environmentReader) skip(set string) {
	for r.pos < len(r.text) && strings.IndexByte(set, r.text[r.pos]) >= 0 {
		r.next()
	}
}

// skipComment skips a comment. If the comment ends in a backslash, systemd continues it on the next
// line, but a shell does not. skipComment then returns the name of the variable that a shell would
// set on that line.
func (r *environmentReader) skipComment() (hidden string) {
	for r.pos < len(r.text) {
		switch c := r.next(); {
		case strings.IndexByte(lineBreaks, c) >= 0:
			return hidden
		case c == '\\' && r.pos < len(r.text):
			if r.next() == '\n' {
				line, _, _ := strings.Cut(r.text[r.pos:], "\n")
				if s := parseShell(line); s.isSet {
					hidden = s.name
				}
			}
		}
	}
	return hidden
}

// readName reads up to the equals sign. It returns false if the line has none.
func (r *environmentReader) readName() (string, bool) {
	begin := r.pos
	for r.pos < len(r.text) {
		at := r.pos
		switch c := r.next(); {
		case c == '=':
			return strings.TrimRight(r.text[begin:at], blanks), true
		case strings.IndexByte(lineBreaks, c) >= 0:
			return "", false
		}
	}
	return "", false
}

// readValue reads any quoted parts followed by an unquoted part, in which quotes are literal.
// Blanks around the parts are not part of the value.
func (r *environmentReader) readValue() (value string, closed bool) {
	var b strings.Builder
	bare, keep := false, 0 // keep is the length without trailing blanks
	for r.pos < len(r.text) {
		c := r.next()
		switch {
		case strings.IndexByte(lineBreaks, c) >= 0:
			return b.String()[:keep], true
		case c == '\\':
			if r.pos == len(r.text) {
				return b.String()[:keep], true
			}
			bare = true
			if c = r.next(); c != '\n' {
				b.WriteByte(c)
			}
			keep = b.Len()
		case !bare && (c == '"' || c == '\''):
			if !r.readQuoted(&b, c) {
				return b.String(), false
			}
			keep = b.Len()
		case strings.IndexByte(blanks, c) < 0:
			bare = true
			b.WriteByte(c)
			keep = b.Len()
		case bare:
			b.WriteByte(c)
		}
	}
	return b.String()[:keep], true
}

// readQuoted reads up to the closing quote. It returns false if there is none.
func (r *environmentReader) readQuoted(b *strings.Builder, quote byte) (closed bool) {
	for r.pos < len(r.text) {
		c := r.next()
		switch {
		case c == quote:
			return true
		case c == '\\' && quote == '"' && r.pos < len(r.text):
			if c = r.next(); strings.IndexByte("\"\\`$\n", c) < 0 {
				b.WriteByte('\\')
			}
			if c != '\n' {
				b.WriteByte(c)
			}
		default:
			b.WriteByte(c)
		}
	}
	return false
}

// shellAssignment describes how a shell reads a line of a file.
type shellAssignment struct {
	name, value string
	isSet       bool // the shell sets the variable; false for a syntax error or a command
	expands     bool // the shell would expand part of the value, such as $A
	hasComment  bool // a comment follows
	hasMore     bool // other assignments follow
}

var (
	shellName = regexp.MustCompile(`^[ \t]*(?:export[ \t]+)?([A-Za-z_][A-Za-z0-9_]*)=`)
	expansion = regexp.MustCompile("^(?:\\$[A-Za-z0-9_{(?$!#@*-]|`)")
)

// parseShell reads an assignment as a shell does.
func parseShell(raw string) (s shellAssignment) {
	m := shellName.FindStringSubmatch(raw)
	if m == nil {
		return s
	}
	s.name = m[1]
	rest := raw[len(m[0]):]
	if strings.HasPrefix(rest, "~") {
		s.isSet = true
		s.expands = true
		return s
	}
	var b strings.Builder
	var quote byte
	i := 0
word:
	for ; i < len(rest); i++ {
		c := rest[i]
		switch {
		case quote != '\'' && expansion.MatchString(rest[i:]):
			s.isSet = true
			s.expands = true // the value is not known here
			return s
		case quote != 0 && c == quote:
			quote = 0
		case quote == '\'':
			b.WriteByte(c)
		case c == '\\' && i+1 < len(rest):
			i++
			if quote == '"' && strings.IndexByte("\"\\`$\n", rest[i]) < 0 {
				b.WriteByte('\\')
			}
			if rest[i] != '\n' {
				b.WriteByte(rest[i])
			}
		case quote == '"':
			b.WriteByte(c)
		case c == '"' || c == '\'':
			quote = c
		case strings.IndexByte(blanks+lineBreaks+";", c) >= 0:
			break word
		case strings.IndexByte("&|<>()", c) >= 0:
			return s
		default:
			b.WriteByte(c)
		}
	}
	s.value = b.String()
	s.isSet = quote == 0
	if rest = strings.Trim(rest[i:], blanks+lineBreaks); rest == "" || rest[0] == ';' {
		return s
	}
	s.hasComment = rest[0] == '#'
	s.hasMore = !s.hasComment && shellName.MatchString(rest)
	s.isSet = s.isSet && (s.hasComment || s.hasMore)
	return s
}
