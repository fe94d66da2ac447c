package testkit

import (
	"os"
	"strings"
	"testing"

	"golang.org/x/text/encoding/unicode"
)

// SavedForms returns a text as various editors and shells save it, by the name of the form.
func SavedForms(t testing.TB, text string) map[string]string {
	t.Helper()
	crlf := strings.ReplaceAll(text, "\n", "\r\n")
	return map[string]string{
		"plain": text, "byte order mark": "\ufeff" + text, "CRLF": crlf,
		"UTF-16LE": Value(unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(crlf))(t),
		"UTF-16BE": Value(unicode.UTF16(unicode.BigEndian, unicode.UseBOM).NewEncoder().String(crlf))(t),
	}
}

// SaveAsUTF16 rewrites text files as Windows PowerShell saves them: in UTF-16, with a byte order mark and CRLF.
func SaveAsUTF16(t testing.TB, paths ...string) {
	t.Helper()
	for _, path := range paths {
		Must(t, os.WriteFile(path, []byte(SavedForms(t, Read(t, path))["UTF-16LE"]), 0o600))
	}
}
