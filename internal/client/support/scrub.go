package support

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
)

// removed is the placeholder for redacted text.
const removed = "[removed]"

// pattern returns a function that compiles a regular expression on first use. Most kvctl commands
// need none of these patterns and should not pay for them at startup.
func pattern(expression string) func() *regexp.Regexp {
	return sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(expression) })
}

// These patterns match secrets in any text.
var (
	privateKeys = pattern(`-----BEGIN [A-Z0-9 ]*PRIVATE KEY-----(?s:.*?)(?:-----END [A-Z0-9 ]*PRIVATE KEY-----|\z)`)
	jwts        = pattern(`\beyJ[\w-]+\.[\w-]+(?:\.[\w-]*)?`)
	schemes     = pattern(`(?i)\b(bearer|basic) +[\w.~+/=-]{8,}`)
	// addressUsers matches credentials in an address without a scheme: user:password@host.
	addressUsers = pattern(`(^|[\s"',=\[(])[\w.%~-]+:[^\s"/:]+@`)
	// namedSecrets matches a name that suggests a secret, followed by = or : and an optionally
	// quoted value.
	namedSecrets = pattern(`(?i)((?:passw|passphrase|secret|token|credential|authorization|private.?key)[\w.-]*(?:\\?["'])?\s*[:=]\s*)` +
		`(\\?"(?:[^"\\]|\\.)*(?:"|\z)|'[^']*(?:'|\z)|[^\s"]+)`)
)

// scrubber redacts secrets from text.
type scrubber struct {
	own *strings.Replacer // redacts the secrets that were passed to kvctl itself
}

func newScrubber(secrets ...string) *scrubber {
	var pairs []string
	for _, secret := range secrets {
		if len(secret) > 3 { // a shorter secret would match too much unrelated text
			pairs = append(pairs, secret, removed)
		}
	}
	return &scrubber{strings.NewReplacer(pairs...)}
}

// text returns text with all recognized secrets redacted.
func (s *scrubber) text(text string) string {
	text = s.own.Replace(text)
	text = privateKeys().ReplaceAllString(text, removed)
	text = withoutURLUsers(text)
	text = addressUsers().ReplaceAllString(text, "${1}"+removed+"@")
	text = jwts().ReplaceAllString(text, removed)
	text = schemes().ReplaceAllString(text, "$1 "+removed)
	return namedSecrets().ReplaceAllString(text, "${1}"+removed)
}

// withoutURLUsers redacts the user name and password in URLs. It tolerates passwords with unescaped
// special characters, except for white space and double quotes.
func withoutURLUsers(text string) string {
	var out strings.Builder
	before, rest, found := strings.Cut(text, "://")
	out.WriteString(before)
	for found {
		var address string
		address, rest, found = strings.Cut(rest, "://")
		out.WriteString("://")
		end := strings.IndexAny(address, " \t\r\n\"")
		if end < 0 {
			end = len(address)
		}
		if at := strings.LastIndexByte(address[:end], '@'); at >= 0 {
			out.WriteString(removed)
			address = address[at:]
		}
		out.WriteString(address)
	}
	return out.String()
}

// hiddenOption matches the names of options whose values are secrets or parts of stored keys.
var hiddenOption = pattern(`(?i)pass|secret|token|credential|user|prefix|namespace`)

// redactCommandLine redacts the values of hidden options in a command line. The argument after such
// an option always counts as its value, because a password may begin with a hyphen.
func redactCommandLine(words []string) []string {
	out := make([]string, 0, len(words))
	hide := false // whether to redact the next argument
	for _, word := range words {
		name, _, given := strings.Cut(word, "=")
		hidden := strings.HasPrefix(name, "-") && hiddenOption().MatchString(name)
		switch {
		case hide:
			word = removed
		case hidden && given:
			word = name + "=" + removed
		}
		out = append(out, word)
		hide = hidden && !given
	}
	return out
}

// These patterns parse the attributes that follow the message in a log line. Each attribute has the
// form name=value, and the value may be quoted.
var (
	attributes   = pattern(`([A-Za-z][\w.-]*)=("(?:[^"\\]|\\.)*"?|\S*)`)
	keyLikeNames = pattern(`(?i)key|span|prefix|range|path|user|value|raw|info`)
	numberLike   = pattern(`^[-+]?[0-9][0-9a-zA-Zµ.:%+-]{0,40}$|^(?:true|false)$`)
	quotations   = pattern(`"(?:[^"\\]|\\.)*(?:"|\z)`)
	addresses    = pattern(`^"(?:https?|unixs?)://`)
)

// plainAttributes lists the log attributes whose values are text and are never stored keys. Any
// other attribute is kept only if its name ends in -id or its value is numeric.
var plainAttributes = []string{
	"address", "addr", "listen-addr", "remote", "remote-addr", "resolved-addr", "host",
	"url", "peer-urls", "remote-peer-urls", "endpoint", "endpoints",
	"error", "reason", "doing", "change", "changed", "options", "from", "to", "for",
	"method", "code", "request", "type", "message-type", "stream", "traffic", "signal",
	"member", "leader", "remote-member-name", "server-name", "lease", "alarmed-members",
	"version", "commit", "etcd-version", "cluster-version", "server-version", "local-member-version", "target-version",
	"file", "dir", "data-dir", "wal-dir", "config-file",
	"level", "msg", "ts", "caller", "logger",
}

// redactAttribute returns the value of a log attribute, or the placeholder if the value could
// contain a stored key.
func redactAttribute(name, value string) string {
	switch {
	case slices.Contains(plainAttributes, name), strings.HasSuffix(name, "-id"):
		return redactQuoted(value)
	case !keyLikeNames().MatchString(name) && numberLike().MatchString(value):
		return value
	}
	return removed
}

// redactQuoted redacts the quoted strings in text, because they may be stored keys. Quoted URLs are
// kept.
func redactQuoted(text string) string {
	return quotations().ReplaceAllStringFunc(text, func(q string) string {
		if addresses().MatchString(q) {
			return q
		}
		return removed
	})
}

// redactLogMessage redacts stored keys from one of kvd's log lines.
func redactLogMessage(text string) string {
	if strings.HasPrefix(text, "{") {
		return redactJSONLog(text)
	}
	var out strings.Builder
	rest := 0
	for _, at := range attributes().FindAllStringSubmatchIndex(text, -1) {
		name := text[at[2]:at[3]]
		value := text[at[4]:at[5]]
		if strings.HasPrefix(value, `"`) {
			if plain, err := strconv.Unquote(value); err != nil {
				value = removed
			} else {
				value = strconv.Quote(redactAttribute(name, plain))
			}
		} else {
			value = redactAttribute(name, value)
		}
		out.WriteString(redactQuoted(text[rest:at[2]]) + name + "=" + value)
		rest = at[1]
	}
	return out.String() + redactQuoted(text[rest:])
}

// redactJSONLog redacts stored keys from a log line in JSON format.
func redactJSONLog(text string) string {
	var fields map[string]any
	if err := json.Unmarshal([]byte(text), &fields); err != nil {
		return removed
	}
	for name, value := range fields {
		fields[name] = redactAttribute(name, fmt.Sprint(value))
	}
	line, err := json.Marshal(fields)
	if err != nil {
		return removed
	}
	return string(line)
}
