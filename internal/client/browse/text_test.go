package browse

import "testing"

func TestEscapingAByteDoesNotDependOnTheRestOfTheText(t *testing.T) {
	for b := range 256 {
		text := string([]byte{'a', byte(b), 'z'})
		for _, escape := range []func(string) string{Escape, EscapeLines} {
			if got, want := escape(text)+"é", escape(text+"é"); got != want {
				t.Errorf("%q: got %q, want %q", text, got, want)
			}
		}
	}
}
