package backup

import (
	"testing"
	"testing/synctest"
	"time"
	_ "time/tzdata"

	"kvd/internal/testkit"
)

func TestPrintedTimeIsAPointInTime(t *testing.T) {
	second := time.Date(2026, 12, 31, 14, 56, 56, 0, time.Local)
	for text, want := range map[string]time.Time{"2026-12-31 14:56:56": second, "2026-12-31 14:56:56.250": second.Add(time.Second / 4)} {
		if got, err := ParsePointInTime(text); err != nil || !got.Time.Equal(want) {
			t.Errorf("%s: %v, %v", text, got, err)
		}
	}
}

func TestRepeatedLocalTimeIsRejected(t *testing.T) {
	zone := testkit.Value(time.LoadLocation("Europe/Berlin"))(t)
	for hour := range 5 {
		if err := checkUnambiguous(time.Date(2026, 10, 25, hour, 30, 0, 0, zone)); (err != nil) != (hour == 2) {
			t.Errorf("%d:30: %v", hour, err)
		}
	}
}

func TestRelativeTimeCountsBackFromNow(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for text, age := range map[string]time.Duration{
			"2h ago": 2 * time.Hour, "1h30m ago": 90 * time.Minute, "1.5h ago": 90 * time.Minute, "45s ago": 45 * time.Second,
			"3 days ago": 72 * time.Hour, "1 week 1 min ago": 7*24*time.Hour + time.Minute,
		} {
			if got, err := ParsePointInTime(text); err != nil || time.Since(got.Time) != age {
				t.Errorf("%s: %v, %v", text, got, err)
			}
		}
	})
	for _, text := range []string{"2h", "ago", " ago", "2 ago", "-2h ago", "2 months ago", "5ms ago", "2M ago", "99999999999d ago", "in 2h"} {
		if got, err := ParsePointInTime(text); err == nil {
			t.Errorf("%q is accepted as %v", text, got)
		}
	}
}
