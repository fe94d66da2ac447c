package docs

import (
	"strings"
	"testing"
)

func TestSealedCredentialsAreBoundToNoPCR(t *testing.T) {
	for _, path := range documents(t) {
		for _, line := range lines(t, path) {
			if strings.HasPrefix(strings.TrimSpace(line), "systemd-creds encrypt ") && !strings.Contains(line, " --tpm2-pcrs= ") {
				t.Errorf("%s: a firmware update may break %s", path, line)
			}
		}
	}
}
