package progress

import (
	"bytes"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/internal/testkit"
)

func TestBarTextShowsTheProgress(t *testing.T) {
	for _, c := range []struct {
		bar  *Bar
		done int64
		took time.Duration
		want string
	}{
		{
			&Bar{label: "saving", total: 4_000_000, unit: Bytes()}, 1_000_000, 2 * time.Second,
			"saving  [======                  ]   25%   1.0 MB of 4.0 MB   500 kB/s   6s left",
		},
		{
			&Bar{label: "saving", total: 4_000_000, unit: Bytes()}, 5_000_000, 5 * time.Second,
			"saving  [========================]  100%   5.0 MB of 4.0 MB   1.0 MB/s",
		},
		{&Bar{label: "saving", unit: Bytes()}, 3_000, time.Second, "saving   3.0 kB   3.0 kB/s"},
		{
			&Bar{label: "copying", total: 12_000, unit: Count("keys")}, 3_000, time.Second / 2,
			"copying  [======                  ]   25%   3,000 keys of 12,000 keys   6,000 keys/s",
		},
		{
			&Bar{label: "measuring", total: int64(time.Minute), unit: Time()}, int64(30 * time.Second), 30 * time.Second,
			"measuring  [============            ]   50%   30s of 1m0s",
		},
		{&Bar{label: "defragmenting x"}, 0, 3500 * time.Millisecond, "defragmenting x  3s"},
	} {
		c.bar.Add(c.done)
		squeeze := func(s string) string { return strings.Join(strings.Fields(s), " ") }
		if got := c.bar.text(c.took); squeeze(got) != squeeze(c.want) {
			t.Errorf("after %v: %q, not %q", c.took, got, c.want)
		}
	}
}

func TestBarIsDrawnAndErased(t *testing.T) {
	var line bytes.Buffer
	b := &Bar{}
	b.Add(5)
	b.Clear()
	if line.Len() != 0 {
		t.Errorf("drawn although there is no terminal: %q", &line)
	}
	b = NewBar(&line, "saving", 0, Bytes())
	if _, err := io.Copy(b, strings.NewReader("xyz")); err != nil {
		t.Fatal(err)
	}
	b.Clear()
	b.Clear() // A second call is harmless.
	if got := line.String(); !strings.Contains(got, "saving  0 B") || !strings.HasSuffix(got, EraseLine) || b.done.Load() != 3 {
		t.Errorf("shown: %q, counted %d", got, b.done.Load())
	}
}

func TestStepsDrawOnlySlowStepsAndEraseThem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		show := Steps(&out)
		for _, c := range []struct {
			after       time.Duration
			step        string
			done, total int64
			want        string
		}{
			{0, "copying", 1, 100, ""}, // The step has only just started.
			{2 * time.Second, "copying", 25, 100, EraseLine + "copying  [======                  ]   25%  6s left"},
			{time.Millisecond, "copying", 26, 100, ""}, // too soon after the previous update
			{time.Second, "copying", 100, 100, EraseLine},
			{0, "syncing", 0, 0, ""}, // The step has no work.
			{time.Hour, "syncing", 5, 0, ""},
		} {
			time.Sleep(c.after)
			out.Reset()
			if show(c.step, c.done, c.total); out.String() != c.want {
				t.Errorf("%s, %d of %d: %q, not %q", c.step, c.done, c.total, out.String(), c.want)
			}
		}
	})
}

// If the line wrapped, every redraw would leave its first half on the screen.
func TestTheBarFitsIntoANarrowTerminal(t *testing.T) {
	const columns = 40
	person, program := testkit.Terminal(t, columns)
	b := &Bar{to: program, label: "reading the database", total: 100}
	b.Set(50)
	b.draw(time.Minute)
	shown := make([]byte, 1000)
	n := testkit.Value(person.Read(shown))(t)
	if line := strings.TrimPrefix(string(shown[:n]), EraseLine); !strings.HasPrefix(line, "reading the database  [=") || len(line) >= columns {
		t.Errorf("%d columns have %q", columns, line)
	}
}
