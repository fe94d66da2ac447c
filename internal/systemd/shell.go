package systemd

import (
	"regexp"
	"strings"
)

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
