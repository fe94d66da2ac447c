package config

import (
	"strings"
	"testing"

	"kvd/internal/testkit"
)

func TestEditReplacesSettingsInFile(t *testing.T) {
	file := `name = "one" # stays
listen_peer_urls = [ # all of it goes
  "http://127.0.0.1:2380",
]
peer-auto-tls = false
`
	read := func(string) ([]byte, error) { return []byte(file), nil }
	load := func(environ ...string) *Config {
		t.Helper()
		c := testkit.Value(LoadForTools([]string{"--config-file=x.toml"}, environ, read))(t)
		return c
	}
	wanted := []Setting{{"name", "one"}, {"listen-peer-urls", "http://127.0.0.1:2390"}, {"peer-auto-tls", "true"}}
	changes, errs := load().Diff(wanted, Overwrite)
	if len(changes) != 2 || len(errs) != 0 {
		t.Errorf("%v, %v", changes, errs)
	}
	if _, errs := load("KVD_PEER_AUTO_TLS=false").Diff(wanted, Overwrite); len(errs) != 1 || !strings.Contains(errs[0].Error(), "remove it there") {
		t.Errorf("what the environment says: %v", errs)
	}
	file = string(Edit([]byte(file), "Why.", changes))
	const want = `name = "one" # stays
# listen_peer_urls = [ # all of it goes
#   "http://127.0.0.1:2380",
# ]
# peer-auto-tls = false

# Why.
listen-peer-urls = "http://127.0.0.1:2390"
peer-auto-tls = true
`
	if file != want {
		t.Errorf("the file is\n%s", file)
	}
	if changes, errs := load().Diff(wanted, Overwrite); len(changes)+len(errs) > 0 {
		t.Errorf("once more: %v, %v", changes, errs)
	}
}
