package watch

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"kvd/internal/state/mvcc"
	"kvd/internal/testkit"
)

func TestEncoderFillsButNeverExceedsItsLimit(t *testing.T) {
	event := &mvcc.Event{}
	size, _ := (&encoder{remaining: math.MaxInt}).measure(event, false)
	for limit := range 3 * size {
		enc := &encoder{remaining: limit}
		encoded := 0
		for range 4 {
			n, _ := enc.measure(event, false)
			encoded += n
		}
		if want := limit / size * size; encoded != want {
			t.Errorf("encoded %d bytes with a limit of %d, want %d", encoded, limit, want)
		}
	}
}

// One encoder serves many groups, which want overlapping events with and without previous values.
func TestBatchesEqualThePlainEncodingOfTheirEvents(t *testing.T) {
	r := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	k := newKeyspace(t, Options{})
	for i := range 900 {
		key := fmt.Sprint("k", r.IntN(20))
		switch {
		case r.IntN(5) == 0:
			k.remove(key)
		case i%200 == 0: // too large for a chunk of the buffer
			k.put(key, strings.Repeat("V", 70_000))
		default:
			k.put(key, strings.Repeat("v", r.IntN(300)))
		}
	}
	k.flush()
	view := k.shown.Load()
	values := view.PreviousReader()
	defer values.Close()
	var buffer mvcc.EventBuffer
	for range 50 {
		buffer.Reset()
		written := k.history[r.IntN(len(k.history)):] // Each revision has one event.
		result := testkit.Value(view.Events(mvcc.EventQuery{
			Span: mvcc.AllKeys(), From: written[0].Revision(), Revisions: 1 + r.IntN(200), Bytes: math.MaxInt, Buffer: &buffer,
		}))(t)
		enc := encoder{values: view.PreviousReader(), events: eventsOf(result.Groups), remaining: math.MaxInt}
		for range 10 {
			matched := slices.DeleteFunc(enc.allEvents(), func(i int32) bool { return i > 0 && r.IntN(2) == 0 })
			withPrev := r.IntN(2) == 0
			matched = matched[:enc.fitting(matched, withPrev, r.IntN(10_000))]
			var got, want []byte
			for _, b := range enc.historyBatches(matched, withPrev, r.IntN(2) == 0, result.Next.Main) {
				got = append(got, b.bytes...)
			}
			for _, i := range matched {
				var previous []byte
				if withPrev {
					previous = prevKV(&values, written[i], nil)
				}
				want = appendEvent(want, written[i], previous)
			}
			if !bytes.Equal(got, want) {
				t.Fatalf("events %v after revision %v are wrong; prev_kv: %v", matched, written[0].Revision(), withPrev)
			}
		}
	}
}
