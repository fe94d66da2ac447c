package systemd

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"unicode/utf8"
)

// Setting is a setting in a unit file.
type Setting struct {
	Section, Name, Value string
	Line                 int
}

// ParseUnit returns the settings of a unit file, in order. A backslash at the end of a line joins
// it with the next one.
func ParseUnit(text string) []Setting {
	var all []Setting
	section := ""
	whole := ""
	begin := 0
	for i, line := range strings.Split(strings.ReplaceAll(text, "\r\n", "\n"), "\n") {
		trimmed := strings.TrimSpace(line)
		if trimmed != "" && strings.IndexByte("#;", trimmed[0]) >= 0 {
			continue // A comment may appear between continuation lines.
		}
		if whole == "" {
			begin = i + 1
		}
		if part, more := strings.CutSuffix(line, "\\"); more {
			whole += part + " "
			continue
		}
		whole = strings.TrimSpace(whole + line)
		name, value, ok := strings.Cut(whole, "=")
		switch {
		case strings.HasPrefix(whole, "["):
			section = strings.Trim(whole, "[]")
		case ok:
			all = append(all, Setting{section, strings.TrimSpace(name), strings.TrimSpace(value), begin})
		}
		whole = ""
	}
	return all
}

// ErrQuote means that a quote in a unit file is not closed.
var ErrQuote = errors.New("a quote is not closed")

// SplitWords splits a unit file value at blanks outside of quotes. A backslash starts a C-style
// escape sequence.
func SplitWords(value string) ([]string, error) {
	var all []string
	var b strings.Builder
	var quote byte
	open := false // a word has started; it may be empty, as in ""
	for i := 0; i < len(value); i++ {
		c := value[i]
		switch {
		case c == '\\':
			text, n, err := unescape(value[i:])
			if err != nil {
				return nil, err
			}
			b.WriteString(text)
			i += n - 1
			open = true
		case quote != 0 && c == quote:
			quote = 0
		case quote != 0:
			b.WriteByte(c)
		case c == '"' || c == '\'':
			quote, open = c, true
		case strings.IndexByte(blanks+lineBreaks, c) >= 0:
			if open {
				all = append(all, b.String())
			}
			b.Reset()
			open = false
		default:
			b.WriteByte(c)
			open = true
		}
	}
	if quote != 0 {
		return nil, ErrQuote
	}
	if open {
		all = append(all, b.String())
	}
	return all, nil
}

// unescape parses the escape sequence at the start of text, and returns its value and length.
func unescape(text string) (string, int, error) {
	if len(text) < 2 {
		return "", 0, errors.New("trailing backslash")
	}
	if plain, ok := map[byte]string{'s': " ", '"': `"`, '\'': "'"}[text[1]]; ok {
		return plain, 2, nil
	}
	r, wide, rest, err := strconv.UnquoteChar(text, 0)
	if err != nil {
		return "", 0, fmt.Errorf("unknown escape sequence: %.2s", text)
	}
	if wide || r < utf8.RuneSelf {
		return string(r), len(text) - len(rest), nil
	}
	return string([]byte{byte(r)}), len(text) - len(rest), nil
}

// UnitEdits detects that systemd has loaded an administrator's changes to kvd's service units. It needs no privileges.
type UnitEdits struct{ reload, files string }

// reloadSign changes at each "systemctl daemon-reload", which creates the generators' directories in it again.
const reloadSign = "/run/systemd"

// NewUnitEdits returns a detector for the changes from now on.
func NewUnitEdits() (e UnitEdits) {
	e.WereLoaded()
	return e
}

// WereLoaded reports whether changes have been loaded since the last call.
func (e *UnitEdits) WereLoaded() bool {
	before := *e
	e.reload = modificationTimes(reloadSign)
	if e.reload != before.reload {
		const units = "/etc/systemd/system/kvd*.service"
		e.files = modificationTimes(units) + modificationTimes(units+".d/*.conf")
	}
	return e.files != before.files
}

func modificationTimes(pattern string) string {
	var text strings.Builder
	paths, _ := filepath.Glob(pattern) // It fails only for an invalid pattern.
	for _, path := range paths {
		if info, err := os.Stat(path); err == nil {
			fmt.Fprintln(&text, path, info.ModTime().UnixNano())
		}
	}
	return text.String()
}
