package main

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"io"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/table"
	"kvd/internal/base/terminal"
)

// view is the printable result of a command. Every view supports the simple and JSON formats (see
// jsonOf). It supports the fields, table and protobuf formats if it implements the corresponding
// interface below. For protobuf, it can also embed the message.
type view interface{ simple(out *outputBuffer) }

type (
	fieldsView interface{ fields(out *outputBuffer) }
	tableView  interface {
		table() (header []string, rows [][]string)
	}
	messageView interface{ message() proto.Message }
)

// response is a response of the etcd API.
type response interface {
	proto.Message
	GetHeader() *pb.ResponseHeader
}

// jsonOf returns the value to encode for the JSON format. In order of preference, this is the
// result of the view's json method, its protobuf message, or the view itself.
func jsonOf(a view, hex bool) any {
	switch a := a.(type) {
	case interface{ json(hex bool) any }:
		return a.json(hex)
	case messageView:
		return a.message()
	}
	return a
}

// textView prints a response whose simple format is a fixed text. As in etcdctl, it has no fields
// format.
type textView struct {
	resp proto.Message
	text string
}

func (v textView) simple(out *outputBuffer) { out.line(v.text) }
func (v textView) message() proto.Message   { return v.resp }

// supports returns an error if the view does not support the output format.
func supports(format string, a view) error {
	ok := true
	switch format {
	case "fields":
		_, ok = a.(fieldsView)
	case "table":
		_, ok = a.(tableView)
	case "protobuf":
		_, embedsMessage := a.(proto.Message)
		_, ok = a.(messageView)
		ok = ok || embedsMessage
	}
	if !ok {
		return cli.UnsupportedFormat(format)
	}
	return nil
}

// print renders a view in the selected format and writes it to standard output. That takes a single
// write, unless the view has more than spillBytes of keys and values.
func (p *program) print(a view) error {
	out := &outputBuffer{hex: p.globals.hex, to: p}
	if terminal.IsTerminal(p.out) {
		out.width = terminal.Width(p.out)
	}
	switch p.globals.format {
	case "simple":
		a.simple(out)
	case "fields":
		a.(fieldsView).fields(out)
	case "json":
		keys, ok := a.(getView)
		if !ok || len(keys.GetKvs()) == 0 {
			return p.writeJSON(jsonOf(a, out.hex))
		}
		if err := keys.encodeJSON(out); err != nil {
			return err
		}
	case "protobuf":
		message, _ := a.(proto.Message)
		if a, ok := a.(messageView); ok {
			message = a.message()
		}
		bin, err := proto.Marshal(message)
		if err != nil {
			return err
		}
		out.Write(bin)
	case "table":
		header, rows := a.(tableView).table()
		if err := table.Write(out, header, rows); err != nil {
			return cli.Fail(cli.ExitError, err)
		}
	}
	out.flush()
	return out.err
}

// buffered runs do, and combines what it prints into large writes unless standard output is a terminal.
func (p *program) buffered(do func() error) error {
	if terminal.IsTerminal(p.out) {
		return do()
	}
	direct := p.out
	buffer := bufio.NewWriterSize(direct, spillBytes)
	p.out = buffer
	err := do()
	p.out = direct
	return cmp.Or(err, withExitCode(cli.ExitIO, buffer.Flush()))
}

// textOutput returns the stream for prompts and for text that is not a view. With -w json, that is standard error,
// so that no command can mix text into its JSON. etcdctl does mix them, and so does kvctl under that name.
func (p *program) textOutput() io.Writer {
	if p.isJSON {
		return p.errs
	}
	return p.out
}

// printLine prints a line to textOutput.
func (p *program) printLine(format string, args ...any) error {
	return p.write(p.textOutput(), fmt.Appendf(nil, format+"\n", args...))
}

// printText prints a result that has only two forms: an object for -w json, and a text for all other formats.
func (p *program) printText(object any, text string) error {
	if p.isJSON {
		return p.writeJSON(object)
	}
	return p.write(p.out, []byte(text))
}

// printResult is like printText, but formats the text as a line.
func (p *program) printResult(object any, format string, args ...any) error {
	return p.printText(object, fmt.Sprintf(format+"\n", args...))
}

// printDone confirms a command that has no result. With -w json, it prints an empty object.
func (p *program) printDone(text string) error { return p.printText(struct{}{}, text) }

func (p *program) writeJSON(object any) error {
	line, err := json.Marshal(object)
	if err != nil {
		return err
	}
	return p.write(p.out, append(line, '\n'))
}

// write escapes control characters on a terminal. A write error has the exit code cli.ExitIO.
func (p *program) write(to io.Writer, text []byte) error {
	if terminal.IsTerminal(to) {
		p.clearProgress()
		text = []byte(terminal.EscapeControls(string(text), allowedControls))
	}
	_, err := to.Write(text)
	return withExitCode(cli.ExitIO, err)
}

// orEmpty returns a slice that is encoded as [] instead of null.
func orEmpty[E any](all []E) []E { return append([]E{}, all...) }

// spillBytes is the size from which a long output is written in parts. It is the capacity of a pipe.
const spillBytes = 64 << 10

// outputBuffer accumulates the rendered text of one view.
type outputBuffer struct {
	bytes.Buffer
	hex   bool
	width int // terminal width in columns; 0 if the output is not a terminal

	to  *program // its standard output receives the text; if nil, the buffer keeps all of it
	err error    // from the first write that failed
}

// spill writes the text so far if it is long. Call it only between characters, because each part is
// escaped separately for a terminal.
func (out *outputBuffer) spill() {
	if out.to != nil && out.Len() >= spillBytes {
		out.flush()
	}
}

// flush writes the text and empties the buffer. After a failure, it discards the text.
func (out *outputBuffer) flush() {
	if out.err == nil {
		out.err = out.to.write(out.to.out, out.Bytes())
	}
	out.Reset()
}

func (out *outputBuffer) line(words ...any) { fmt.Fprintln(out, words...) }

func (out *outputBuffer) linef(format string, args ...any) { fmt.Fprintf(out, format+"\n", args...) }

// rows prints a table in the simple format: one comma-separated line per row, without the header.
func (out *outputBuffer) rows(_ []string, rows [][]string) {
	for _, row := range rows {
		out.line(strings.Join(row, ", "))
	}
}

// pair prints a key and its value on separate lines.
func (out *outputBuffer) pair(kv *mvccpb.KeyValue) {
	out.dataLine(kv.GetKey())
	out.dataLine(kv.GetValue())
}

// dataLine prints a key or a value as a line: unchanged or, with --hex, in the form \x61\x62.
func (out *outputBuffer) dataLine(b []byte) {
	if out.hex {
		for i := range b {
			out.WriteString(`\x`)
			out.Write(hex.AppendEncode(out.AvailableBuffer(), b[i:i+1]))
		}
	} else {
		out.Write(b)
	}
	out.WriteByte('\n')
	out.spill()
}

// id prints a member or cluster ID as the field name.
func (out *outputBuffer) id(name string, id uint64) {
	if out.hex {
		out.linef(`"%s" : %x`, name, id)
		return
	}
	out.linef(`"%s" : %d`, name, id)
}

// lease prints a lease ID as the field name.
func (out *outputBuffer) lease(name string, id int64) {
	if out.hex {
		out.linef(`"%s" : %016x`, name, id)
		return
	}
	out.linef(`"%s" : %d`, name, id)
}

// header prints a response header in the fields format. It omits the revision if the response has
// none.
func (out *outputBuffer) header(h *pb.ResponseHeader) {
	out.id("ClusterID", h.GetClusterId())
	out.id("MemberID", h.GetMemberId())
	if h.GetRevision() > 0 {
		out.linef(`"Revision" : %d`, h.GetRevision())
	}
	out.linef(`"RaftTerm" : %d`, h.GetRaftTerm())
}

// pairFields prints kv in the fields format, with prefix before each field name.
func (out *outputBuffer) pairFields(prefix string, kv *mvccpb.KeyValue) {
	out.linef(`"%sKey" : %q`, prefix, kv.GetKey())
	out.linef(`"%sCreateRevision" : %d`, prefix, kv.GetCreateRevision())
	out.linef(`"%sModRevision" : %d`, prefix, kv.GetModRevision())
	out.linef(`"%sVersion" : %d`, prefix, kv.GetVersion())
	out.linef(`"%sValue" : %q`, prefix, kv.GetValue())
	out.lease(prefix+"Lease", kv.GetLease())
	out.spill()
}
