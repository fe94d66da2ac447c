package doctor

import (
	"context"
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestClockOffsetExcludesTheResponseLatency(t *testing.T) {
	for off, want := range map[time.Duration]time.Duration{0: 0, time.Hour: time.Hour - 10*time.Second, -time.Hour: -time.Hour + 11*time.Second} {
		synctest.Test(t, func(t *testing.T) {
			c := Client{Get: func(context.Context, string, string) (*http.Response, error) {
				time.Sleep(10 * time.Second) // the request's delay
				header := http.Header{"Date": {time.Now().Add(off).UTC().Format(http.TimeFormat)}, "Content-Type": {"application/json"}}
				time.Sleep(10 * time.Second) // the response's delay
				return &http.Response{StatusCode: http.StatusOK, Header: header, Body: io.NopCloser(strings.NewReader(`{"facts":{}}`))}, nil
			}}
			if m, err := c.facts(t.Context(), "member"); err != nil || m.clockAhead != want {
				t.Errorf("a clock that is %v ahead: %+v, %v", off, m, err)
			}
		})
	}
}

func TestAMalformedPageOfMetricsIsRejected(t *testing.T) {
	for _, line := range []string{"a{", `a{b="c`, `a{b=c} 1`, `a{b="c"} x`, "<html>"} {
		if m, err := readMetrics(strings.NewReader("kvd_starting 1\n" + line + "\n")); err == nil {
			t.Errorf("a page with the line %q is read as %+v", line, m)
		}
	}
}
