package http2

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"

	"golang.org/x/net/http2/hpack"

	"kvd/internal/testkit"
)

// The test repeats a few headers while others change the HPACK table. Equal blocks then decode to
// different headers, and different blocks to the same header.
func TestRepeatedHeaderBlocksDecodeAgainstTheCurrentTable(t *testing.T) {
	random := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	var block bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	encoder.SetMaxDynamicTableSize(400) // A small table evicts fields quickly.
	r := newHeaderReader(1<<16, newSharedHeaders(), nil)
	repeated := 0
	for range 20_000 {
		sent := []hpack.HeaderField{{Name: ":method", Value: "POST"}, {Name: ":scheme", Value: "http"}, {Name: ":path", Value: fmt.Sprint("/", random.IntN(3))}}
		timeout := ""
		if random.IntN(4) == 0 {
			timeout = fmt.Sprint(random.IntN(3), "S")
			sent = append(sent, hpack.HeaderField{Name: timeoutField, Value: timeout})
		}
		if random.IntN(20) == 0 {
			sent = append(sent, hpack.HeaderField{Name: "other", Value: fmt.Sprint(random.IntN(5))})
		}
		block.Reset()
		for _, f := range sent {
			testkit.Must(t, encoder.WriteField(f))
		}
		if complete, err := r.add(block.Bytes(), true); !complete || err != nil {
			t.Fatalf("%v is not read: %v", sent, err)
		}
		if r.known != nil {
			repeated++
		}
		h := testkit.Value(r.request(0))(t)
		want := slices.DeleteFunc(slices.Clone(sent), func(f hpack.HeaderField) bool { return f.Name == timeoutField })
		if !slices.Equal(h.Fields, want) || r.timeout != timeout {
			t.Fatalf("%v is read as %v with the timeout %q", sent, h.Fields, r.timeout)
		}
		r.release()
	}
	if repeated < 1000 {
		t.Errorf("only %d headers were known by their blocks", repeated)
	}
}

// Headers are shared while their connections are open, and released afterwards.
func TestConnectionsShareTheirHeaders(t *testing.T) {
	shared := newSharedHeaders()
	request := func(path string) *Header {
		var block bytes.Buffer
		encoder := hpack.NewEncoder(&block)
		for _, f := range []hpack.HeaderField{{Name: ":method", Value: "POST"}, {Name: ":scheme", Value: "http"}, {Name: ":path", Value: path}} {
			testkit.Must(t, encoder.WriteField(f))
		}
		r := newHeaderReader(1<<16, shared, nil)
		if _, err := r.add(block.Bytes(), true); err != nil {
			t.Fatal(err)
		}
		h := testkit.Value(r.request(0))(t)
		return h
	}
	if a, b, c := request("/a"), request("/a"), request("/c"); a != b || a == c || c.Path != "/c" {
		t.Errorf("the headers are %p %p %p", a, b, c)
	}
	testkit.Eventually(t, "headers without a connection to go", func() bool {
		runtime.GC()
		for range shared.byHash.Range {
			return false
		}
		return true
	})
}
