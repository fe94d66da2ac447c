package shell

import (
	"os/exec"
	"strings"
	"testing"
)

func TestQuotedWordsSurviveTheShell(t *testing.T) {
	words := []string{"plain", "--flag=a,b:1", "", "two words", "it's", `"\`, "$HOME", "~/x", "*", "a;b", "#"}
	out, err := exec.CommandContext(t.Context(), "sh", "-c", `printf '%s\n' `+Quote(words...)).Output()
	if want := strings.Join(words, "\n") + "\n"; err != nil || string(out) != want {
		t.Errorf("%q (%v), want %q", out, err, want)
	}
}
