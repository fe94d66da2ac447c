package keys

import "testing"

func TestNewlineAddedByTheEditorIsNotSaved(t *testing.T) {
	for _, c := range []struct{ old, edited, want string }{
		{"a", "b\n", "b"},
		{"a\n", "b\n", "b\n"},
		{"", "a\nb\n", "a\nb\n"},
		{"a\r\nb", "a\r\nc\r\n", "a\r\nc"},
		{"a\r", "b\r\n", "b\r"},
		{"a\r\nb\r", "a\r\nb\r\r\n", "a\r\nb\r"},
		{"a\r\r", "a\r\r\n", "a\r\r"},
	} {
		if got := string(withoutAddedNewline([]byte(c.old), []byte(c.edited))); got != c.want {
			t.Errorf("%q edited to %q is saved as %q, want %q", c.old, c.edited, got, c.want)
		}
	}
}
