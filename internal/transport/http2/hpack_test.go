package http2

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"golang.org/x/net/http2/hpack"

	"kvd/internal/testkit"
)

func TestStaticTableMatchesTheSpecification(t *testing.T) {
	var all []hpack.HeaderField
	decoder := hpack.NewDecoder(0, func(f hpack.HeaderField) { all = append(all, f) })
	for i := range staticFields {
		if _, err := decoder.Write([]byte{0x80 | byte(i+1)}); err != nil {
			t.Fatal(err)
		}
	}
	if !slices.Equal(all, staticFields[:]) {
		t.Errorf("the table is\n%v", all)
	}
}

// decoders feeds the same blocks to fieldTable and to the decoder of golang.org/x/net.
type decoders struct {
	table fieldTable
	other *hpack.Decoder
	want  []hpack.HeaderField
}

const maxStringBytes = 100

func newDecoders() *decoders {
	d := &decoders{table: fieldTable{limit: maxTableSize, maxString: maxStringBytes}}
	d.other = hpack.NewDecoder(maxTableSize, func(f hpack.HeaderField) {
		f.Sensitive = false
		d.want = append(d.want, f)
	})
	d.other.SetMaxStringLength(maxStringBytes)
	return d
}

// decode decodes a block with both decoders and compares the results. It reports whether the test
// can continue.
func (d *decoders) decode(t *testing.T, block []byte) bool {
	t.Helper()
	d.want = nil
	_, wantErr := d.other.Write(block)
	if err := d.other.Close(); wantErr == nil {
		wantErr = err
	}
	var got []hpack.HeaderField
	rest, err := d.table.resize(block)
	for err == nil && len(rest) > 0 {
		var number uint64
		if number, rest, err = d.table.next(rest); err == nil {
			got = append(got, *d.table.field(number))
		}
	}
	switch {
	case errors.Is(err, errLateResize), wantErr != nil && strings.Contains(wantErr.Error(), "MUST occur at the beginning"):
		return false // x/net allows resizing an empty table at any time, and never allows two resizes in a row.
	case (err == nil) != (wantErr == nil):
		t.Fatalf("%x ends with %v, should be %v", block, err, wantErr)
	case err == nil && !slices.Equal(got, d.want):
		t.Fatalf("%x has\n%v, should be\n%v", block, got, d.want)
	}
	return err == nil
}

func FuzzHeaderBlocks(f *testing.F) {
	f.Add([]byte("\x83\x86\x44\x02/a\x40\x01a\x01b|\x83\xbe\xbf|\x20\x3f\xe1\x1f\x83|\x00\x01c\x82\x1f\x1f"))
	f.Fuzz(func(t *testing.T, blocks []byte) {
		d := newDecoders()
		for block := range bytes.SplitSeq(blocks, []byte("|")) {
			if !d.decode(t, block) {
				return
			}
		}
	})
}

// TestHeaderBlocksDecodeAsInXNet decodes blocks like those that clients send, some of them
// corrupted.
func TestHeaderBlocksDecodeAsInXNet(t *testing.T) {
	random := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	text := func() string { return strings.Repeat("abc-/7"[random.IntN(6):], random.IntN(20)) }
	valid := 0
	for range 500 {
		d := newDecoders()
		var block bytes.Buffer
		encoder := hpack.NewEncoder(&block)
		for range 200 {
			block.Reset()
			if random.IntN(20) == 0 {
				encoder.SetMaxDynamicTableSize(uint32(random.IntN(maxTableSize)))
			}
			for range random.IntN(10) {
				field := hpack.HeaderField{Name: text(), Value: text(), Sensitive: random.IntN(10) == 0}
				if random.IntN(3) == 0 {
					field = staticFields[random.IntN(len(staticFields))]
				}
				testkit.Must(t, encoder.WriteField(field))
			}
			if b := block.Bytes(); len(b) > 0 && random.IntN(100) == 0 {
				b[random.IntN(len(b))] = byte(random.Uint32())
			}
			if !d.decode(t, block.Bytes()) {
				break
			}
			valid++
		}
	}
	if valid < 1000 {
		t.Errorf("only %d blocks were valid", valid)
	}
}
