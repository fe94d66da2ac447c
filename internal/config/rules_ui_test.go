package config

import (
	"strings"
	"testing"
)

func TestWebUIIsAsProtectedAsClientPorts(t *testing.T) {
	const secure = " --auto-tls --listen-client-urls https://127.0.0.1:2379 --advertise-client-urls https://127.0.0.1:2379"
	for args, want := range map[string]string{
		"http://127.0.0.1:2382":                       "",
		"https://0.0.0.0:2382" + secure:               "",
		"http://0.0.0.0:2382 --allow-insecure-listen": "",
		"http://0.0.0.0:2382":                         "sent unencrypted over the network",
		"http://127.0.0.1:2382" + secure:              "none of those is http://",
		"https://127.0.0.1:2382":                      "none of those is https://",
		"http://localhost:2379":                       "another listener",
		"unix:///run/page":                            "a browser cannot open",
		"http://127.0.0.1:2382 --proxy on":            "a proxy has no web UI",
	} {
		_, err := sources{args: strings.Fields("--listen-ui-urls " + args)}.load()
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", args, err, want)
		}
	}
}
