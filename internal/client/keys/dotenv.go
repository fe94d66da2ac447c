package keys

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
	"sync"
	"unicode"

	"kvd/internal/base/bounded"
	"kvd/internal/base/textfile"
	"kvd/internal/client/browse"
)

// The .env format has no specification, and its readers disagree about variables and escapes. The
// common libraries expand variables without notice, so this file reads the syntax on which readers
// agree, and rejects a value that they would read differently. Errors never quote a value, which may
// be secret.

var (
	assignment = sync.OnceValue(func() *regexp.Regexp {
		return regexp.MustCompile(`^(?:export[ \t]+)?(/?[\pL\pN_.-][\pL\pM\pN_./-]*)[ \t]*=`)
	})
	variable   = regexp.MustCompile(`^\$[A-Za-z_{(]`)
	endComment = regexp.MustCompile(`[ \t]#`)

	errVariable = errors.New("kvctl does not expand variables; write the value out, or put it in single quotes to keep the $")
)

// dotenv reads lines of the form NAME=VALUE.
func (p *parser) dotenv() error {
	data, err := bounded.ReadAll(p.input, bounded.MessageBytes) // p.input enforces maxEntryBytes.
	if err != nil {
		p.at.Line = p.input.lines + 1
		return err
	}
	rest := strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(string(data))
	p.at.Line = 1
	if strings.TrimSpace(rest) == "" {
		return errors.New("the file is empty")
	}
	for rest != "" {
		after, err := p.dotenvLine(strings.TrimLeft(rest, " \t\ufeff")) // Concatenated files each have a byte order mark.
		if err != nil {
			return err
		}
		p.at.Line += int64(strings.Count(rest[:len(rest)-len(after)], "\n"))
		rest = after
	}
	return nil
}

// dotenvLine reads the comment or assignment with which text begins, and returns the following lines.
func (p *parser) dotenvLine(text string) (rest string, err error) {
	line, rest, _ := strings.Cut(text, "\n")
	if isBlankOrComment(line) {
		return rest, nil
	}
	found := assignment().FindStringSubmatch(line)
	if found == nil {
		return "", formatError(errors.New("expected JSON or NAME=VALUE"))
	}
	var value string
	if quoted := strings.TrimLeft(text[len(found[0]):], " \t"); quoted != "" && (quoted[0] == '"' || quoted[0] == '\'') {
		value, rest, err = p.quotedValue(quoted)
	} else {
		value, err = bareValue(line[len(found[0]):])
		isInQuotes := strings.Count(value, `"`)%2 == 1 || strings.Count(value, "'")%2 == 1
		if isInQuotes && endComment.MatchString(line) {
			p.warn(fmt.Sprintf("the value of %s ends before a #, which begins a comment; quote the whole value to keep it", found[1]))
		}
	}
	if err == nil && !browse.IsText([]byte(value)) {
		err = errors.New("it contains a control character")
	}
	if err != nil {
		return "", fmt.Errorf("the value of %s: %w", found[1], err)
	}
	return rest, p.emit(entry{key: found[1], value: value, ttl: noLease})
}

func isBlankOrComment(line string) bool {
	line = strings.TrimSpace(line)
	return line == "" || line[0] == '#'
}

// bareValue returns a value without quotes. A # begins a comment only after white space.
func bareValue(text string) (string, error) {
	if at := endComment.FindStringIndex(text); at != nil {
		text = text[:at[0]]
	}
	value := strings.Trim(text, " \t")
	for i := range len(value) {
		if value[i] == '$' && variable.MatchString(value[i:]) {
			return "", errVariable
		}
	}
	switch {
	case strings.IndexAny(value, textfile.CurlyQuotes+"`") == 0:
		return "", errors.New("it begins with a curly quote or a backtick; enclose it in straight quotes")
	case strings.HasPrefix(value, "="):
		return "", formatError(errors.New("it begins with =, so it needs quotes"))
	case strings.HasSuffix(value, `\`):
		return "", errors.New("it ends with a backslash, which may continue the line; put it in single quotes")
	case strings.TrimFunc(value, unicode.IsSpace) != value:
		return "", errors.New("it begins or ends with a no-break space or similar; remove that, or quote the value")
	}
	return value, nil
}

// quotedValue reads the value in single or double quotes with which text begins, and returns the lines
// that follow it. The value may span lines.
func (p *parser) quotedValue(text string) (value, rest string, err error) {
	var read strings.Builder
	quote := text[0]
	for i := 1; i < len(text); i++ {
		b := text[i]
		switch {
		case b == quote:
			after, rest, _ := strings.Cut(text[i+1:], "\n")
			if !isBlankOrComment(after) {
				return "", "", errors.New("text follows the closing quote; check for a missing or unescaped quote")
			}
			return read.String(), rest, nil
		case quote == '\'':
		case b == '$' && variable.MatchString(text[i:]):
			return "", "", errVariable
		case strings.HasPrefix(text[i:], `\n`):
			p.warn(`\n between double quotes is read as a line break; single quotes keep it as it is`)
			b = '\n'
			i++
		case b == '\\':
			if i+1 == len(text) || !strings.Contains(`"\$`, text[i+1:i+2]) {
				return "", "", errors.New(`between double quotes, a backslash must precede n, ", $ or \; use single quotes to keep it`)
			}
			i++
			b = text[i]
		}
		read.WriteByte(b)
	}
	return "", "", errors.New("the closing quote is missing")
}
