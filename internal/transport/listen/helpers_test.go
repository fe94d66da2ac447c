package listen

import (
	"net/url"
	"os"
	"testing"

	"kvd/internal/testkit"
)

func parseURL(t testing.TB, text string) url.URL {
	t.Helper()
	u := testkit.Value(url.Parse(text))(t)
	return *u
}

// openRole opens a role's ports and closes them when the test ends.
func openRole(t testing.TB, role Role, files ...*os.File) Ports {
	t.Helper()
	ports := testkit.Value(Open(t.Context(), role, files))(t)
	t.Cleanup(func() {
		if err := ports.Close(); err != nil {
			t.Error(err)
		}
	})
	return ports
}

// credentialsOf loads files. If they name no certificate, it issues a server certificate from the
// CA.
func credentialsOf(t testing.TB, ca *testkit.CA, files Files, terms Policy) *Credentials {
	t.Helper()
	if files.Cert == "" {
		server := ca.Issue("server")
		files.Cert, files.Key = server.CertFile, server.KeyFile
	}
	return testkit.Value(NewCredentials(files, terms))(t)
}
