package proxy

import "testing"

func TestClientURLsParseToDialTargets(t *testing.T) {
	for text, want := range map[string]dialTarget{
		"a:1":                {"tcp", "a:1", "a:1", false},
		"https://[::1]:1/":   {"tcp", "[::1]:1", "[::1]:1", true},
		"unix://localhost:1": {"unix", "localhost:1", "localhost", false},
		"unixs:///run/s":     {"unix", "/run/s", "localhost", true},
		"unix:s":             {"unix", "s", "localhost", false},
		"ftp://a:1":          {},
	} {
		if got, err := parseDialTarget(text); got != want || (err != nil) != (want == dialTarget{}) {
			t.Errorf("%s: %v, %v", text, got, err)
		}
	}
}
