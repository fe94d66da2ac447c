// Package progress draws progress bars on a terminal.
package progress

import (
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"time"

	"github.com/dustin/go-humanize"

	"kvd/internal/base/terminal"
)

// RedrawInterval is how often a Bar is redrawn.
const RedrawInterval = 200 * time.Millisecond

// EraseLine clears the terminal line that shows a Bar, so that other output can be written there.
// The Bar reappears at its next redraw.
const EraseLine = "\r\x1b[K"

const (
	barWidth  = 24
	stepDelay = 300 * time.Millisecond // steps that finish sooner get no bar
)

// Bar is a progress bar on a terminal. It redraws itself until Clear is called, and nothing else
// may write to the terminal in the meantime. The zero Bar draws nothing.
type Bar struct {
	to    io.Writer // nil if nothing is drawn
	label string
	total int64 // 0 if unknown
	unit  *Unit // nil if no count is shown
	start time.Time

	done  atomic.Int64
	stop  chan struct{}
	ended chan struct{}
}

// Unit formats the quantity that a Bar counts.
type Unit struct {
	text     func(int64) string
	showRate bool // also show the rate per second
}

// Text formats n with its unit.
func (u *Unit) Text(n int64) string { return u.text(n) }

// Bytes returns the Unit for bytes.
func Bytes() *Unit {
	return &Unit{func(n int64) string { return humanize.Bytes(uint64(max(n, 0))) }, true}
}

// Count returns a Unit for items with the given plural name.
func Count(name string) *Unit {
	return &Unit{func(n int64) string { return humanize.Comma(n) + " " + name }, true}
}

// Time returns the Unit for durations in nanoseconds.
func Time() *Unit {
	return &Unit{func(n int64) string { return time.Duration(n).Truncate(time.Second).String() }, false}
}

// NewBar starts a progress bar. total is the amount of work, or 0 if it is unknown.
func NewBar(to io.Writer, label string, total int64, u *Unit) *Bar {
	b := &Bar{
		to:    to,
		label: label,
		total: total,
		unit:  u,
		start: time.Now(),
		stop:  make(chan struct{}),
		ended: make(chan struct{}),
	}
	b.draw(0)
	go b.run()
	return b
}

// Steps returns a callback that shows the progress of each step of a task on a terminal. Drawing
// happens only inside the callback, so the caller may write to the terminal between steps. A step's
// bar is erased when the step completes.
func Steps(to io.Writer) func(step string, done, total int64) {
	b := &Bar{to: to}
	var drawn time.Time // zero while the line is empty
	return func(step string, done, total int64) {
		if (step != b.label || done >= total) && !drawn.IsZero() {
			fmt.Fprint(to, EraseLine)
			drawn = time.Time{}
		}
		if step != b.label {
			b.label = step
			b.start = time.Now()
		}
		if took := time.Since(b.start); done < total && took >= stepDelay && time.Since(drawn) >= RedrawInterval {
			b.total = total
			drawn = time.Now()
			b.Set(done)
			b.draw(took)
		}
	}
}

func (b *Bar) run() {
	defer close(b.ended)
	t := time.NewTicker(RedrawInterval)
	defer t.Stop()
	for {
		select {
		case <-t.C:
			b.draw(time.Since(b.start))
		case <-b.stop:
			return
		}
	}
}

// Write implements io.Writer. It adds len(p) to the progress.
func (b *Bar) Write(p []byte) (int, error) {
	b.Add(int64(len(p)))
	return len(p), nil
}

// Add adds n units to the progress.
func (b *Bar) Add(n int64) { b.done.Add(n) }

// Set sets the progress to n units.
func (b *Bar) Set(n int64) { b.done.Store(n) }

// Clear stops the bar and erases its line.
func (b *Bar) Clear() {
	if b.to == nil {
		return
	}
	close(b.stop)
	<-b.ended
	fmt.Fprint(b.to, EraseLine)
	b.to = nil
}

func (b *Bar) draw(took time.Duration) {
	// Truncate the text, because a wrapped line could not be erased.
	fmt.Fprint(b.to, EraseLine+terminal.Cut(terminal.EscapeControls(b.text(took), ""), terminal.Width(b.to)-1))
}

// text returns the bar's line, given the elapsed time.
func (b *Bar) text(took time.Duration) string {
	done := b.done.Load()
	rate := float64(done) / max(took.Seconds(), 0.001)
	parts := []string{b.label}
	if b.total > 0 {
		share := min(float64(done)/float64(b.total), 1)
		parts = append(parts, fmt.Sprintf("[%-*s]  %3.0f%%", barWidth, strings.Repeat("=", int(share*barWidth)), share*100))
	}
	switch {
	case b.unit != nil && b.total > 0:
		parts = append(parts, b.unit.text(done)+" of "+b.unit.text(b.total))
	case b.unit != nil:
		parts = append(parts, b.unit.text(done))
	case b.total <= 0:
		parts = append(parts, took.Truncate(time.Second).String())
	}
	if b.unit != nil {
		if !b.unit.showRate {
			return strings.Join(parts, "  ")
		}
		parts = append(parts, b.unit.text(int64(rate))+"/s")
	}
	if left := b.total - done; left > 0 && done > 0 && took > time.Second {
		parts = append(parts, (time.Duration(float64(left)/rate)*time.Second).String()+" left")
	}
	return strings.Join(parts, "  ")
}
