package docs

import (
	"strings"
	"testing"
)

func TestDropInsAvoidTheSpecifierThatNeedsSystemd251(t *testing.T) {
	for _, path := range documents(t) {
		for _, line := range lines(t, path) {
			if strings.HasPrefix(line, "Environment=") && strings.Contains(line, "%d") {
				t.Errorf("%s: systemd 247 ignores %s", path, line)
			}
		}
	}
}
