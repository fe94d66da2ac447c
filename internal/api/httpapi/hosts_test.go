package httpapi

import "testing"

func TestLocalhostIsListedByNameOrAddress(t *testing.T) {
	for _, listed := range []string{"localhost", "127.0.0.1"} {
		h := (&member{}).gateway(Options{HostWhitelist: []string{listed}}).client()
		for host, want := range map[string]int{"localhost:2379": 200, "127.0.0.1:2379": 200, "[::1]:2379": 200, "127.0.0.2": 421, "localhost.example": 421} {
			if r := serveRequest(h, "GET", "/health", "Host", host); r.StatusCode != want {
				t.Errorf("%s listed, %s: %d", listed, host, r.StatusCode)
			}
		}
	}
}
