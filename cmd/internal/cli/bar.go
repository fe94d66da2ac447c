package cli

import (
	"fmt"
	"io"
	"strings"
	"sync/atomic"
	"time"

	"github.com/dustin/go-humanize"
)

// RedrawInterval is the time between two drawings of a Bar.
const RedrawInterval = 200 * time.Millisecond

// EraseLine empties the line of a terminal on which a Bar is drawn, for something else to be written there. The Bar
// draws itself again.
const EraseLine = "\r\x1b[K"

const barWidth = 24

// Bar shows on a terminal how far long work has come, and redraws itself until Clear.
// Nothing else may write to the terminal meanwhile. The zero Bar shows nothing.
type Bar struct {
	to    io.Writer // nil: nothing is drawn
	label string
	total int64 // 0: not known
	unit  *Unit // nil: the work reports nothing until it is done
	begun time.Time

	done  atomic.Int64
	stop  chan struct{}
	ended chan struct{}
}

// Unit is what a bar counts.
type Unit struct {
	text  func(int64) string
	rated bool // show how many there are a second
}

// Text returns a number with its unit.
func (u *Unit) Text(n int64) string { return u.text(n) }

// Bytes counts bytes.
func Bytes() *Unit {
	return &Unit{func(n int64) string { return humanize.Bytes(uint64(max(n, 0))) }, true}
}

// Count counts things of a name.
func Count(name string) *Unit {
	return &Unit{func(n int64) string { return humanize.Comma(n) + " " + name }, true}
}

// Time counts nanoseconds.
func Time() *Unit {
	return &Unit{func(n int64) string { return time.Duration(n).Truncate(time.Second).String() }, false}
}

// NewBar begins to show work of so many units on a terminal.
func NewBar(to io.Writer, label string, total int64, u *Unit) *Bar {
	b := &Bar{to: to, label: label, total: total, unit: u, begun: time.Now(), stop: make(chan struct{}), ended: make(chan struct{})}
	b.draw()
	go b.run()
	return b
}

func (b *Bar) run() {
	defer close(b.ended)
	t := time.NewTicker(RedrawInterval)
	defer t.Stop()
	for {
		select {
		case <-t.C:
			b.draw()
		case <-b.stop:
			return
		}
	}
}

// Write counts bytes that pass.
func (b *Bar) Write(p []byte) (int, error) {
	b.Add(int64(len(p)))
	return len(p), nil
}

// Add counts n more units that are done.
func (b *Bar) Add(n int64) { b.done.Add(n) }

// Set sets how many units are done.
func (b *Bar) Set(n int64) { b.done.Store(n) }

// Clear ends the bar and empties its line.
func (b *Bar) Clear() {
	if b.to == nil {
		return
	}
	close(b.stop)
	<-b.ended
	fmt.Fprint(b.to, EraseLine)
	b.to = nil
}

func (b *Bar) draw() {
	fmt.Fprint(b.to, EraseLine, Cut(EscapeControls(b.text(time.Since(b.begun)), ""), Width(b.to)-1))
}

// text returns the line after so much time.
func (b *Bar) text(took time.Duration) string {
	done := b.done.Load()
	rate := float64(done) / max(took.Seconds(), 0.001)
	parts := []string{b.label}
	switch {
	case b.unit == nil:
		return fmt.Sprintf("%s  %s", b.label, took.Truncate(time.Second))
	case b.total <= 0:
		parts = append(parts, b.unit.text(done))
	default:
		share := min(float64(done)/float64(b.total), 1)
		parts = append(parts,
			"["+cells(int(share*barWidth), barWidth, "=", " ")+"]",
			fmt.Sprintf("%3.0f%%", share*100),
			fmt.Sprintf("%s of %s", b.unit.text(done), b.unit.text(b.total)))
	}
	if !b.unit.rated {
		return strings.Join(parts, "  ")
	}
	parts = append(parts, b.unit.text(int64(rate))+"/s")
	if left := b.total - done; b.total > 0 && left > 0 && rate >= 1 && took > time.Second {
		parts = append(parts, (time.Duration(float64(left)/rate)*time.Second).Truncate(time.Second).String()+" left")
	}
	return strings.Join(parts, "  ")
}

// cells draws a bar of which so much is full.
func cells(full, width int, done, left string) string {
	return strings.Repeat(done, full) + strings.Repeat(left, width-full)
}
