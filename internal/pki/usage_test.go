package pki

import (
	"slices"
	"testing"
	"time"

	"kvd/internal/pki/adminclient"
)

func TestOnlyReplacedCertificatesAreOmitted(t *testing.T) {
	// The arguments are the day of issue, and the minutes since the first handshake, the last one and the disconnection.
	use := func(serial, address string, day int, first, last, idle time.Duration) adminclient.Use {
		return adminclient.Use{
			User: "app", Address: address, Serial: serial, NotBefore: time.Date(2027, 1, day, 0, 0, 0, 0, time.UTC),
			FirstHandshake: first * time.Minute, LastHandshake: last * time.Minute, Idle: idle * time.Minute,
		}
	}
	old, next := use("old", "a", 1, 60, 20, 15), use("next", "a", 2, 10, 1, 0)
	for name, c := range map[string]struct {
		uses     []adminclient.Use
		keepsOld bool
	}{
		"replaced":                   {[]adminclient.Use{old, next}, false},
		"alone":                      {[]adminclient.Use{old}, true},
		"still connected":            {[]adminclient.Use{use("old", "a", 1, 60, 20, 0), next}, true},
		"presented again":            {[]adminclient.Use{use("old", "a", 1, 60, 5, 5), next}, true},
		"again at another member":    {[]adminclient.Use{old, use("old", "a", 1, 5, 5, 5), next}, true},
		"overlap at another member":  {[]adminclient.Use{old, next, use("next", "a", 2, 30, 30, 30)}, true},
		"next is at another address": {[]adminclient.Use{old, use("next", "b", 2, 10, 1, 0)}, true},
		"both have the same age":     {[]adminclient.Use{old, use("next", "a", 1, 10, 1, 0)}, true},
	} {
		for range 2 { // The order of the reports does not matter.
			got := distinct(c.uses)
			if slices.ContainsFunc(got, func(u adminclient.Use) bool { return u.Serial == "old" }) != c.keepsOld {
				t.Errorf("%s: got %+v", name, got)
			}
			slices.Reverse(c.uses)
		}
	}
}
