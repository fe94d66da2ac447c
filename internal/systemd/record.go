package systemd

import (
	"bytes"
	"encoding/binary"
	"log/slog"
	"strconv"
	"strings"
	"sync"
	"time"
	"unicode"
	"unicode/utf8"
)

// maxFieldName is the longest field name that journald keeps.
const maxFieldName = 64

// lengthBytes is the size of the length prefix of a value that contains newlines.
const lengthBytes = 8

// recordPool reuses the buffers of Handle.
var recordPool = sync.Pool{New: func() any { return new(record) }}

// record accumulates the content of a journal record.
type record struct {
	fields []byte // the journal's native format
	text   []byte // the message, with attributes
}

// addAttr adds an attribute as a field and to the text. The prefix contains its groups: "a.b.".
func (r *record) addAttr(prefix string, a slog.Attr) {
	value := a.Value.Resolve()
	if value.Kind() == slog.KindGroup {
		if a.Key != "" {
			prefix += a.Key + "."
		}
		for _, inner := range value.Group() {
			r.addAttr(prefix, inner)
		}
		return
	}
	if a.Equal(slog.Attr{}) {
		return
	}
	text := valueText(value)
	if prefix == "" && a.Key == MessageIDKey {
		r.addField("MESSAGE_ID", text)
		return
	}
	r.addField(fieldName(prefix+a.Key), text)
	if other := commonFieldOf(a.Key); other != "" && prefix == "" {
		r.addField(other, text)
	}
	r.text = append(r.text, ' ')
	r.text = append(r.text, prefix...)
	r.text = append(r.text, a.Key...)
	r.text = append(r.text, '=')
	r.text = AppendValue(r.text, text)
}

// commonFieldOf returns the additional field for an attribute that identifies a member, or "" for
// other attributes. Like etcd, kvd uses several different attribute keys for a member's ID. The
// common field lets an operator find all records about one member with a single query.
func commonFieldOf(key string) string {
	switch key {
	case "remote-peer-id", "remote-member-id", "follower-peer-id", "peer-id":
		return "PEER"
	case "local-member-id":
		return "MEMBER_ID"
	}
	return ""
}

// hasField reports whether the record has a field.
func (r *record) hasField(name string) bool {
	for rest := r.fields; len(rest) > 0; {
		line, after, _ := bytes.Cut(rest, []byte("\n"))
		field, _, plain := bytes.Cut(line, []byte("="))
		if string(field) == name {
			return true
		}
		rest = after
		if !plain { // skip the length, the value and a newline
			rest = rest[lengthBytes:][binary.LittleEndian.Uint64(rest)+1:]
		}
	}
	return false
}

// addField adds a field. The protocol requires a length prefix for a value that contains newlines.
func (r *record) addField(name, value string) {
	r.fields = append(r.fields, name...)
	if strings.IndexByte(value, '\n') < 0 {
		r.fields = append(r.fields, '=')
	} else {
		r.fields = append(r.fields, '\n')
		r.fields = binary.LittleEndian.AppendUint64(r.fields, uint64(len(value)))
	}
	r.fields = append(r.fields, value...)
	r.fields = append(r.fields, '\n')
}

// fieldName returns a field name that journald accepts: upper case letters, digits and
// underscores, beginning with a letter. Names with a special meaning get the prefix KVD_.
func fieldName(key string) string {
	name := []byte(strings.ToUpper(key))
	for i, c := range name {
		if (c < 'A' || c > 'Z') && (c < '0' || c > '9') {
			name[i] = '_'
		}
	}
	text := strings.TrimLeft(string(name), "_")
	if text == "" || (text[0] >= '0' && text[0] <= '9') || isReserved(text) {
		text = "KVD_" + text
	}
	return text[:min(len(text), maxFieldName)]
}

// isReserved reports whether a field name has a special meaning for journald.
func isReserved(name string) bool {
	switch name {
	case "MESSAGE", "MESSAGE_ID", "PRIORITY", "ERRNO", "DOCUMENTATION", "TID",
		"UNIT", "USER_UNIT", "INVOCATION_ID", "USER_INVOCATION_ID":
		return true
	}
	return strings.HasPrefix(name, "SYSLOG_") || strings.HasPrefix(name, "CODE_") ||
		strings.HasPrefix(name, "OBJECT_") || strings.HasPrefix(name, "COREDUMP_")
}

// valueText formats a value for display. Durations get a unit, and times use RFC 3339.
func valueText(value slog.Value) string {
	switch value.Kind() {
	case slog.KindTime:
		return value.Time().Format(time.RFC3339Nano)
	case slog.KindAny:
		if err, ok := value.Any().(error); ok {
			return err.Error()
		}
	}
	return value.String()
}

// AppendClean appends untrusted text to line. It indents all lines but the first. It also escapes
// control characters, which could manipulate a terminal and would make journalctl hide the message.
func AppendClean(line []byte, text string) []byte {
	for i, part := range strings.Split(strings.TrimRight(text, "\n"), "\n") {
		if i > 0 {
			line = append(line, "\n    "...)
		}
		if strings.ContainsFunc(part, unprintable) {
			quoted := strconv.Quote(part)
			part = strings.ReplaceAll(quoted[1:len(quoted)-1], `\"`, `"`)
		}
		line = append(line, part...)
	}
	return line
}

// AppendValue appends an attribute's value to line, in quotes if it would otherwise be ambiguous.
func AppendValue(line []byte, text string) []byte {
	if text == "" || strings.ContainsAny(text, " \t\"=") || strings.ContainsFunc(text, unprintable) {
		return strconv.AppendQuote(line, text)
	}
	return append(line, text...)
}

func unprintable(r rune) bool { return r == utf8.RuneError || !unicode.IsPrint(r) }
