package keys

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/text/encoding"

	"kvd/internal/base/textfile"
)

// maxEntryBytes limits the JSON text of one entry, so that a missing quote cannot exhaust memory.
const maxEntryBytes = 64 << 20

// parser reads the entries of a file in any format that detect knows.
type parser struct {
	input        *lineCounter
	decoder      *json.Decoder
	add          func(entry) error
	at           position // of the value that is being read
	source       Origin
	hasValues    bool // an entry from etcdctl had a value
	fromConsul   bool // the first entry of an array had flags
	keys, values base64Guess
}

// Origin is what a file says about its keys, other than the entries.
type Origin struct {
	Prefix       string // the part of the exported prefix that all keys have; empty if it is unknown
	DroppedFlags int64  // keys from Consul with flags, which the API cannot store
	// KeysOnly means that the file comes from etcdctl and has no value at all, as with --keys-only.
	KeysOnly bool
	// IsListing means that the file has the structure of a complete export, even if it has no entries:
	// a trailer, an array, or the header of a range response that has withheld no keys.
	IsListing bool
	Warnings  []string // where the file may mean something other than what was read
}

// parse passes each entry of a file to add. An error names the position and the cause.
func parse(from io.Reader, add func(entry) error) (Origin, error) {
	// The transforming reader repeats its error, so the parser sees any error that detect has met.
	kind, text, first := detect(textfile.NewReader(from))
	if kind != dotenvFormat {
		text = &uncommenter{from: text}
	}
	p := &parser{input: &lineCounter{from: text}, add: add}
	p.decoder = json.NewDecoder(p.input)
	var err error
	switch kind {
	case dotenvFormat:
		err = p.dotenv()
	case arrayFormat:
		err = p.document(func() error { return p.array(p.arrayEntry) })
	case etcdctlFormat:
		err = p.document(p.etcdctlResponse)
	case flatFormat:
		err = p.flatObject()
	case entriesFormat:
		err = p.export(first)
	}
	if err != nil {
		return Origin{}, fmt.Errorf("%s: %w", p.at, explain(err))
	}
	const remedy = " look like base64, but are not decoded; if they come from etcdctl or Consul, import that tool's whole output"
	if p.keys.likely() {
		p.warn("the keys" + remedy)
	} else if p.values.likely() {
		p.warn("the values" + remedy)
	}
	return p.source, nil
}

// warn records a warning, unless it is a repetition or there are many already.
func (p *parser) warn(text string) {
	const maxWarnings = 10
	if len(p.source.Warnings) < maxWarnings && !slices.Contains(p.source.Warnings, text) {
		p.source.Warnings = append(p.source.Warnings, text)
	}
}

// warnOfUnknownFields names the fields of an entry that are not imported.
func (p *parser) warnOfUnknownFields(fields map[string]json.RawMessage) {
	known := []string{"key", "key_base64", "value", "value_base64", "lease", "ttl"}
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		if !slices.Contains(known, strings.ToLower(name)) {
			p.warn(fmt.Sprintf(`an object with the field "key" is one entry, so its field %q is ignored`, name))
		}
	}
}

// explain replaces the errors of the decoders with ones that do not mention Go's types.
func explain(err error) error {
	// An UnmarshalTypeError wraps this error.
	if corrupt, ok := errors.AsType[base64.CorruptInputError](err); ok {
		return fmt.Errorf("a key or value is not valid base64: %w", corrupt)
	}
	if wrong, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
		if wrong.Field == "" {
			return formatError(fmt.Errorf("expected a JSON object, but found a JSON %s", wrong.Value))
		}
		return formatError(fmt.Errorf("the field %q cannot be a JSON %s", wrong.Field, wrong.Value))
	}
	if _, ok := errors.AsType[*json.SyntaxError](err); ok {
		return formatError(fmt.Errorf("invalid JSON (%w)", err))
	}
	switch {
	case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF):
		return errors.New("the file is truncated")
	case errors.Is(err, encoding.ErrInvalidUTF8):
		return errors.New("the text is not valid UTF-8; save the file as UTF-8")
	}
	return err
}

// more reports whether the current array or object has another element, and sets p.at to the line
// of that element.
func (p *parser) more() bool {
	more := p.decoder.More()
	p.input.pending = 0
	var ahead linesAhead
	_, _ = io.Copy(&ahead, p.decoder.Buffered()) // Both are in memory.
	p.at.Line = p.input.lines - ahead.lines + 1
	return more
}

// lineCounter counts the line breaks that the decoder has read, and enforces maxEntryBytes.
type lineCounter struct {
	from    io.Reader
	lines   int64
	pending int   // bytes read for the current entry
	err     error // returned by every later Read, because json.Decoder.More drops errors
}

func (c *lineCounter) Read(to []byte) (n int, _ error) {
	if c.pending > maxEntryBytes {
		return 0, fmt.Errorf("the entry is longer than %d MiB", maxEntryBytes>>20)
	}
	if c.err == nil {
		// Read little at a time to keep the decoder's buffer small, because parser.more scans that
		// buffer for every entry.
		n, c.err = c.from.Read(to[:min(len(to), 4096)])
	}
	c.pending += n
	c.lines += int64(bytes.Count(to[:n], []byte("\n")))
	return n, c.err
}

// linesAhead counts the line breaks in the decoder's buffer that follow the start of the next value.
type linesAhead struct{ lines int64 }

func (a *linesAhead) Write(buffered []byte) (int, error) {
	a.lines += int64(bytes.Count(bytes.TrimLeft(buffered, ", \t\r\n"), []byte("\n")))
	return len(buffered), nil
}

// exportLine is the union of the header, an entry and the trailer of an export.
type exportLine struct {
	Format       string        `json:"format"`
	Version      int64         `json:"version"`
	Prefix       string        `json:"prefix"`
	PrefixBase64 []byte        `json:"prefix_base64"`
	Key          *strictString `json:"key"`
	KeyBase64    []byte        `json:"key_base64"`
	Value        *strictString `json:"value"`
	ValueBase64  []byte        `json:"value_base64"`
	Lease        any           `json:"lease"` // a string, except from etcdctl
	TTL          *int64        `json:"ttl"`
	End          bool          `json:"end"`
	Keys         int64         `json:"keys"`

	// These fields identify an entry from etcdctl or Consul, whose text fields are in base64.
	ModRevision json.RawMessage `json:"mod_revision"`
	Flags       json.RawMessage `json:"flags"`
}

// strictString is a JSON string that is valid Unicode. encoding/json would silently replace an unpaired
// surrogate, which is how Python's "surrogateescape" writes a byte that is not UTF-8. A number or a
// Boolean stands for its text, exactly as the file spells it.
type strictString string

// UnmarshalJSON implements json.Unmarshaler.
func (s *strictString) UnmarshalJSON(raw []byte) error {
	if bytes.IndexAny(raw, "-0123456789tf") == 0 {
		*s = strictString(raw)
		return nil
	}
	if raw[0] == '[' || raw[0] == '{' {
		return formatError(errors.New("a key or value cannot be a JSON array or object"))
	}
	if raw[0] == '"' && bytes.IndexByte(raw, '\\') < 0 {
		*s = strictString(raw[1 : len(raw)-1])
		return nil
	}
	if err := json.Unmarshal(raw, (*string)(s)); err != nil {
		return err
	}
	const replacement = "\ufffd"
	decoded := strings.Count(string(*s), replacement)
	if decoded == 0 {
		return nil
	}
	written := bytes.Count(raw, []byte(replacement)) + bytes.Count(bytes.ToLower(raw), []byte(`\ufffd`))
	if decoded > written {
		return errors.New(`a string has an unpaired surrogate (\ud800 to \udfff); ` +
			`use "key_base64" or "value_base64" for data that is not text`)
	}
	return nil
}

// export reads entries, which may be enclosed in headers and trailers. It is given the fields of the
// first object.
func (p *parser) export(first map[string]json.RawMessage) error {
	const unfinished = "the export has no trailer, so it is truncated or did not finish; " +
		"export it again, or, if you filtered it, delete its first line"
	var keys, headers int64
	open := false // a header has no trailer yet
	for {
		p.more()
		var line exportLine
		err := p.decoder.Decode(&line)
		switch {
		case open && (errors.Is(err, io.EOF) || line.Format != ""):
			return errors.New(unfinished)
		case errors.Is(err, io.EOF):
			if headers == 0 && keys == 1 { // The file might be meant as a flat object.
				p.warnOfUnknownFields(first)
			}
			return nil
		case err != nil:
			return err
		case line.Format != "" && line.Key == nil:
			if line.Format != formatName || line.Version != formatVersion {
				return fmt.Errorf("the file has version %d of the format %q, but this kvctl reads version %d of %q",
					line.Version, line.Format, formatVersion, formatName)
			}
			p.source.Prefix = ""
			if headers == 0 {
				p.source.Prefix = line.Prefix + string(line.PrefixBase64)
			}
			open, keys = true, 0
			p.keys.refuted, p.values.refuted = true, true
			headers++
		case line.End && line.Keys != keys:
			return fmt.Errorf("the export had %d keys, but the file has %d; if you edited it, delete its first and last lines",
				line.Keys, keys)
		case line.End:
			open = false
			p.source.IsListing = true
		default:
			keys++
			if err := p.exportEntry(&line); err != nil {
				return err
			}
		}
	}
}

func (p *parser) exportEntry(line *exportLine) error {
	lease, isText := line.Lease.(string)
	switch {
	case line.ModRevision != nil || line.Flags != nil:
		return errors.New(`this entry comes from etcdctl or Consul and is in base64; ` +
			`import their whole output, or keep its outer structure when you filter it, as with jq '.kvs |= map(select(…))'`)
	case line.Lease != nil && !isText:
		return errors.New(`the field "lease" must be a string`)
	case (line.Key == nil) == (line.KeyBase64 == nil):
		return formatError(errors.New(`an entry needs either "key" or "key_base64"`))
	case (line.Value == nil) == (line.ValueBase64 == nil):
		return formatError(errors.New(`an entry needs either "value" or "value_base64" ` +
			`(convert a flat object that has a field "key" with jq to_entries)`))
	case lease != "" && line.TTL == nil, line.TTL != nil && *line.TTL < 0:
		return errors.New(`an entry with a lease needs a "ttl" of 0 or more seconds`)
	}
	e := entry{key: textOr(line.Key, line.KeyBase64), value: textOr(line.Value, line.ValueBase64), ttl: noLease}
	p.keys.add(textOr(line.Key, nil))
	p.values.add(textOr(line.Value, nil))
	for !strings.HasPrefix(e.key, p.source.Prefix) { // The file was edited.
		p.source.Prefix = p.source.Prefix[:len(p.source.Prefix)-1]
	}
	if line.TTL != nil {
		e.ttl = *line.TTL
	}
	if e.ttl == 0 && lease == "" {
		p.warn(`an entry with "ttl": 0 has expired and is not imported; omit "ttl" for a key that never expires`)
	}
	if lease != "" {
		id, err := strconv.ParseUint(lease, 16, 64)
		if err != nil {
			return fmt.Errorf("the lease %q is not a hexadecimal ID", lease)
		}
		e.lease = int64(id)
	}
	return p.emit(e)
}

func textOr(t *strictString, data []byte) string {
	if t != nil {
		return string(*t)
	}
	return string(data)
}

func (p *parser) emit(e entry) error {
	if e.key == "" {
		return errors.New("the key is missing or empty")
	}
	e.at = p.at
	return p.add(e)
}

// document calls read for each JSON document, because files may have been concatenated.
func (p *parser) document(read func() error) error {
	for p.more() {
		if err := read(); err != nil {
			return err
		}
	}
	if _, err := p.decoder.Token(); !errors.Is(err, io.EOF) {
		return err
	}
	return nil
}

// enclosed calls element for each element of an array or each field of an object.
func (p *parser) enclosed(opening json.Delim, element func() error) error {
	token, err := p.decoder.Token()
	if err != nil {
		return err
	}
	if token != opening {
		return fmt.Errorf("expected %q", opening.String())
	}
	for p.more() {
		if err := element(); err != nil {
			return err
		}
	}
	_, err = p.decoder.Token()
	return err
}

func (p *parser) array(readEntry func() error) error {
	p.source.IsListing = true
	return p.enclosed('[', func() error {
		p.at.Entry++
		return readEntry()
	})
}
