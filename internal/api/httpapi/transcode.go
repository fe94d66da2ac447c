package httpapi

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"kvd/internal/base/wire"
)

// schema is what a transcoder needs from the descriptor of a message.
type schema struct {
	fields   []schemaField // in the order of their declaration, which is the order in JSON
	byNumber []int         // 1 + the index in fields, or 0 for an unknown number
}

type schemaField struct {
	protoreflect.FieldDescriptor
	label               string // the quoted name and a colon
	kind                protoreflect.Kind
	wireType            protowire.Type
	isList, hasPresence bool
	rivals              []int // the indexes of the other fields of its oneof
	message             *schema
}

// schemas holds the schemas that have been built, because messages may contain themselves.
type schemas map[protoreflect.FullName]*schema

// of returns the schema of a message. It fails for the features of protobuf that etcd's responses do not use.
func (all schemas) of(d protoreflect.MessageDescriptor) (*schema, error) {
	if s, ok := all[d.FullName()]; ok {
		return s, nil
	}
	if d.IsMapEntry() || d.ParentFile().Package() == "google.protobuf" {
		return nil, fmt.Errorf("message %s has a special form in JSON", d.FullName())
	}
	s := &schema{}
	all[d.FullName()] = s
	for i := range d.Fields().Len() {
		f, err := all.field(d.Fields().Get(i))
		if err != nil {
			return nil, err
		}
		s.fields = append(s.fields, f)
		s.byNumber = append(s.byNumber, make([]int, max(0, int(f.Number())+1-len(s.byNumber)))...)
		s.byNumber[f.Number()] = 1 + i
	}
	return s, nil
}

func (all schemas) field(d protoreflect.FieldDescriptor) (f schemaField, err error) {
	f = schemaField{
		FieldDescriptor: d, label: `"` + d.TextName() + `":`, kind: d.Kind(), wireType: wire.Bytes,
		isList: d.IsList(), hasPresence: d.HasPresence(),
	}
	for i := 0; d.ContainingOneof() != nil && i < d.ContainingOneof().Fields().Len(); i++ {
		if other := d.ContainingOneof().Fields().Get(i); other != d {
			f.rivals = append(f.rivals, other.Index())
		}
	}
	integers := []protoreflect.Kind{
		protoreflect.BoolKind, protoreflect.EnumKind, protoreflect.Int64Kind, protoreflect.Uint64Kind, protoreflect.Uint32Kind,
	}
	switch {
	case f.kind == protoreflect.MessageKind:
		f.message, err = all.of(d.Message())
	case slices.Contains(integers, f.kind) && !f.isList:
		f.wireType = wire.Varint
	case f.kind != protoreflect.BytesKind && f.kind != protoreflect.StringKind:
		err = fmt.Errorf("field %s has an unsupported type", d.FullName())
	}
	return f, err
}

// transcoder converts encoded messages to JSON without decoding them. The text is what proto.Unmarshal and protojson
// with UseProtoNames would produce, without protojson's random spaces.
type transcoder struct {
	text       []byte
	to         io.Writer // if not nil, it takes the text after a list element, whenever that has reached pieceBytes
	escapeHTML bool      // escape strings as encoding/json does
	depth      int
}

// fieldValue is the value of a field in one message.
type fieldValue struct {
	isSet  bool
	number uint64
	bytes  []byte // for a list, the part of the message from its first element to its last
}

// collect finds the value of each field. As in proto.Unmarshal, the fields may come in any order, the last value wins,
// messages are merged, and a field with an unknown number or the wrong wire type is ignored.
func (s *schema) collect(data []byte, values []fieldValue) error {
	r := wire.Read(data)
	for end := 0; r.Next(); {
		start := end
		end += len(r.Raw())
		if int(r.Num) >= len(s.byNumber) || s.byNumber[r.Num] == 0 {
			continue
		}
		i := s.byNumber[r.Num] - 1
		f, v := &s.fields[i], &values[i]
		switch {
		case r.Type != f.wireType:
			continue
		case f.isList:
			if !v.isSet {
				v.number = uint64(start)
			}
			v.bytes = data[v.number:end]
		case f.message != nil && v.isSet:
			v.bytes = append(v.bytes, r.Bytes...) // r.Bytes has no spare capacity, so data stays unchanged.
		case f.kind == protoreflect.EnumKind || f.kind == protoreflect.Uint32Kind:
			v.number = uint64(uint32(r.Uint))
		default:
			v.number, v.bytes = r.Uint, r.Bytes
		}
		v.isSet = true
		for _, other := range f.rivals {
			values[other] = fieldValue{}
		}
	}
	return r.Err()
}

// message appends an encoded message as an object.
func (t *transcoder) message(s *schema, data []byte) error {
	t.depth++
	if t.depth > protowire.DefaultRecursionLimit {
		return errors.New("the message is nested too deeply")
	}
	values := slices.Grow(make([]fieldValue, 0, 8), len(s.fields))[:len(s.fields)] // usually on the stack
	if err := s.collect(data, values); err != nil {
		return err
	}
	t.text = append(t.text, '{')
	isFirst := true
	for i := range values {
		f, v := &s.fields[i], &values[i]
		if !v.isSet || !f.hasPresence && v.number == 0 && len(v.bytes) == 0 {
			continue
		}
		if !isFirst {
			t.text = append(t.text, ',')
		}
		isFirst = false
		t.text = append(t.text, f.label...)
		var err error
		if f.isList {
			err = t.list(f, v.bytes)
		} else {
			err = t.value(f, v.number, v.bytes)
		}
		if err != nil {
			return err
		}
	}
	t.text = append(t.text, '}')
	t.depth--
	return nil
}

// list appends the elements of f that are in data. There must be at least one.
func (t *transcoder) list(f *schemaField, data []byte) error {
	number, separator := f.Number(), byte('[')
	for r := wire.Read(data); r.Next(); {
		if !r.IsBytes(number) {
			continue
		}
		t.text = append(t.text, separator)
		separator = ','
		if err := t.value(f, 0, r.Bytes); err != nil {
			return err
		}
		if t.to != nil && len(t.text) >= pieceBytes {
			if _, err := t.to.Write(t.text); err != nil {
				return err
			}
			t.text = t.text[:0]
		}
	}
	t.text = append(t.text, ']')
	return nil
}

func (t *transcoder) value(f *schemaField, number uint64, data []byte) error {
	switch f.kind {
	case protoreflect.MessageKind:
		return t.message(f.message, data)
	case protoreflect.StringKind:
		return t.string(string(data))
	case protoreflect.BytesKind:
		t.text = append(base64.StdEncoding.AppendEncode(append(t.text, '"'), data), '"')
	case protoreflect.Int64Kind:
		t.text = append(strconv.AppendInt(append(t.text, '"'), int64(number), 10), '"')
	case protoreflect.Uint64Kind:
		t.text = append(strconv.AppendUint(append(t.text, '"'), number, 10), '"')
	case protoreflect.BoolKind:
		t.text = strconv.AppendBool(t.text, number != 0)
	case protoreflect.EnumKind:
		if known := f.Enum().Values().ByNumber(protoreflect.EnumNumber(number)); known != nil {
			t.text = append(append(append(t.text, '"'), known.Name()...), '"')
		} else {
			t.text = strconv.AppendInt(t.text, int64(int32(number)), 10)
		}
	default: // uint32
		t.text = strconv.AppendUint(t.text, number, 10)
	}
	return nil
}

// string appends a string. Few responses have any, so it leaves validation and escaping to the libraries.
func (t *transcoder) string(s string) error {
	quoted, err := protojson.Marshal(wrapperspb.String(s))
	if !t.escapeHTML {
		t.text = append(t.text, quoted...)
		return err
	}
	text := bytes.NewBuffer(t.text)
	json.HTMLEscape(text, quoted)
	t.text = text.Bytes()
	return err
}
