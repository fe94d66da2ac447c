package main

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/cmd/internal/cli"
	"kvd/internal/testkit"
)

func randomRange(r *rand.Rand, keys int) *pb.RangeResponse {
	data := func(limit int) []byte {
		b := make([]byte, r.IntN(limit))
		for i := range b {
			b[i] = byte(r.Uint32())
		}
		return b
	}
	resp := &pb.RangeResponse{More: r.IntN(2) == 0, Count: r.Int64N(3)}
	if r.IntN(4) > 0 {
		resp.Header = &pb.ResponseHeader{ClusterId: r.Uint64(), Revision: r.Int64N(3)}
	}
	for range keys {
		resp.Kvs = append(resp.Kvs, &mvccpb.KeyValue{Key: data(20), Value: data(600), ModRevision: r.Int64(), Lease: r.Int64N(2)})
	}
	return resp
}

func TestOutputInPartsMatchesThePlainText(t *testing.T) {
	r := rand.New(rand.NewPCG(testkit.Seed(t), 0))
	for _, keys := range []int{0, 0, 1, 1, 1, 2, 3, 500} {
		a := getView{RangeResponse: randomRange(r, keys)}
		var simple, hex strings.Builder
		for _, kv := range a.Kvs {
			for _, data := range [][]byte{kv.Key, kv.Value} {
				fmt.Fprintf(&simple, "%s\n", data)
				for _, b := range data {
					fmt.Fprintf(&hex, `\x%02x`, b)
				}
				hex.WriteString("\n")
			}
		}
		var fields outputBuffer
		a.fields(&fields)
		for _, c := range []struct {
			flags globals
			want  string
		}{
			{globals{format: "simple"}, simple.String()},
			{globals{format: "simple", hex: true}, hex.String()},
			{globals{format: "fields"}, fields.String()},
			{globals{format: "json"}, string(testkit.Value(json.Marshal(a))(t)) + "\n"},
		} {
			var got bytes.Buffer
			p := &program{out: &got, globals: c.flags}
			if err := p.print(a); err != nil || got.String() != c.want {
				t.Errorf("%d keys as %s: got %.200q, %v; want %.200q", keys, c.flags.format, &got, err, c.want)
			}
		}
	}
}

// failsOnce rejects only its first write.
type failsOnce struct{ writes int }

func (w *failsOnce) Write(b []byte) (int, error) {
	w.writes++
	if w.writes == 1 {
		return 0, io.ErrShortWrite
	}
	return len(b), nil
}

func TestOutputInPartsStopsAtTheFirstError(t *testing.T) {
	a := getView{RangeResponse: randomRange(rand.New(rand.NewPCG(testkit.Seed(t), 0)), 1000)}
	for _, format := range []string{"simple", "fields", "json"} {
		var out failsOnce
		p := &program{out: &out, globals: globals{format: format}}
		if err := p.print(a); err == nil || cli.AsError(err).Code != cli.ExitIO || out.writes != 1 {
			t.Errorf("%s: %v after %d writes", format, err, out.writes)
		}
	}
}

func TestBufferedOutputLosesNeitherTextNorErrors(t *testing.T) {
	var got bytes.Buffer
	p := &program{out: &got}
	err := p.buffered(func() error { return errors.Join(p.printLine("a"), io.EOF) })
	if !errors.Is(err, io.EOF) || got.String() != "a\n" {
		t.Errorf("after a failed scan: %q, %v", &got, err)
	}
	p.out = fullDisk{}
	if err := p.buffered(func() error { return p.printLine("a") }); err == nil || cli.AsError(err).Code != cli.ExitIO {
		t.Errorf("on a full disk: %v", err)
	}
}
