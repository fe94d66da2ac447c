package ui

import (
	"bytes"
	"cmp"
	_ "embed"
	"encoding/base64"
	"errors"
	"iter"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"
	"google.golang.org/protobuf/encoding/protowire"
)

// kubernetesFields names the fields of the common kinds; the file says how it is read.
//
//go:embed kubernetes.txt
var kubernetesFields string

// kubernetesMagic begins what the API server stores as protobuf.
const kubernetesMagic = "k8s\x00"

// parseKubernetes decodes an object of Kubernetes to about what kubectl shows. Fields that have no
// name here go by their numbers, so nothing is left out.
func parseKubernetes(value []byte) (*yaml.Node, error) {
	envelope, ok := bytes.CutPrefix(value, []byte(kubernetesMagic))
	if !ok || !isMessage(envelope) {
		return nil, errNoDocument
	}
	typeMeta := fieldOf(envelope, 1).bytes
	version, kind := string(fieldOf(typeMeta, 1).bytes), string(fieldOf(typeMeta, 2).bytes)
	if kind == "" || !isText([]byte(version+kind)) {
		return nil, errNoDocument
	}
	d := &objectDecoder{messages: map[string]map[protowire.Number]field{}}
	message := version + "/" + kind
	if len(d.fieldsOf(message)) == 0 {
		message = "Object"
	}
	object := &yaml.Node{Kind: yaml.MappingNode, Content: []*yaml.Node{stringNode("apiVersion"), stringNode(version), stringNode("kind"), stringNode(kind)}}
	return object, d.fill(object, message, fieldOf(envelope, 2).bytes, 0)
}

// field is what the table says of one.
type field struct {
	name   string // "": its own fields stand in its place
	kind   string
	list   bool
	keyed  bool // a map from strings to kind
	sparse bool // it is stored even when it is not set, and then left out
}

// objectDecoder decodes one object.
type objectDecoder struct {
	messages map[string]map[protowire.Number]field // that were needed so far
	nodes    budget
}

// fieldsOf returns the fields of a message; none if the table does not have it.
func (d *objectDecoder) fieldsOf(message string) map[protowire.Number]field {
	if fields, ok := d.messages[message]; ok {
		return fields
	}
	_, rest, _ := strings.Cut(kubernetesFields, "\n"+message+" = ")
	line, _, _ := strings.Cut(rest, "\n")
	fields := map[protowire.Number]field{}
	for word := range strings.FieldsSeq(line) {
		number, word, _ := strings.Cut(word, ":")
		var f field
		f.name, f.kind, _ = strings.Cut(word, ":")
		f.kind, f.list = strings.CutPrefix(f.kind, "[]")
		f.kind, f.keyed = strings.CutPrefix(f.kind, "{}")
		kind, optional := strings.CutPrefix(f.kind, "*")
		f.kind, f.sparse = cmp.Or(kind, "string"), !optional && !f.list && !f.keyed
		n, _ := strconv.Atoi(number)
		fields[protowire.Number(n)] = f
	}
	d.messages[message] = fields
	return fields
}

// fill adds the fields of an encoded message to a mapping.
func (d *objectDecoder) fill(mapping *yaml.Node, message string, encoded []byte, depth int) error {
	if !isMessage(encoded) {
		return errNoDocument
	}
	collections := map[protowire.Number]*yaml.Node{}
	for w := range wireFields(encoded) {
		f, known := d.fieldsOf(message)[w.number]
		if !known {
			f = field{name: strconv.Itoa(int(w.number))}
		}
		if f.name == "" {
			if err := d.fill(mapping, f.kind, w.bytes, depth+1); err != nil {
				return err
			}
			continue
		}
		var nodes []*yaml.Node
		entry := w
		if f.keyed {
			nodes, entry = append(nodes, textNode(fieldOf(w.bytes, 1).bytes)), fieldOf(w.bytes, 2)
		}
		node, err := d.value(f.kind, entry, depth+1)
		if err != nil {
			return err
		}
		if f.sparse && isZero(node) {
			continue
		}
		place(mapping, collections, w.number, f, append(nodes, node))
	}
	return nil
}

// place puts one occurrence of a field into a mapping: a value, or a key and a value. Collections are the
// nodes that the mapping has for the fields so far.
func place(mapping *yaml.Node, collections map[protowire.Number]*yaml.Node, number protowire.Number, f field, nodes []*yaml.Node) {
	to, again := collections[number]
	switch {
	case again && !f.keyed && to.Kind != yaml.SequenceNode: // only now it turns out to be a list
		*to = yaml.Node{Kind: yaml.SequenceNode, Content: []*yaml.Node{new(*to), nodes[0]}}
		return
	case again:
		to.Content = append(to.Content, nodes...)
		return
	case f.keyed:
		to = &yaml.Node{Kind: yaml.MappingNode, Content: nodes}
	case f.list:
		to = &yaml.Node{Kind: yaml.SequenceNode, Content: nodes}
	default:
		to = nodes[0]
	}
	collections[number] = to
	mapping.Content = append(mapping.Content, stringNode(f.name), to)
}

// value decodes one value of a kind; "": of one that is not known.
func (d *objectDecoder) value(kind string, w wireField, depth int) (*yaml.Node, error) {
	if err := d.nodes.spend(depth); err != nil {
		return nil, err
	}
	switch {
	case w.numeric && kind == "bool":
		return literalNode(strconv.FormatBool(w.value != 0)), nil
	case w.numeric:
		return literalNode(strconv.FormatInt(int64(w.value), 10)), nil
	case kind == "string", kind == "" && (!isMessage(w.bytes) || isText(w.bytes) && !bytes.HasPrefix(w.bytes, []byte("\n"))):
		return textNode(w.bytes), nil
	case kind == "bytes":
		return stringNode(base64.StdEncoding.EncodeToString(w.bytes)), nil
	case kind == "time" && len(w.bytes) == 0:
		return literalNode("null"), nil
	case kind == "time":
		at := time.Unix(int64(fieldOf(w.bytes, 1).value), int64(fieldOf(w.bytes, 2).value))
		return stringNode(at.UTC().Format(time.RFC3339Nano)), nil
	case kind == "quantity":
		return textNode(fieldOf(w.bytes, 1).bytes), nil
	case kind == "intOrString" && fieldOf(w.bytes, 1).value == 0:
		return literalNode(strconv.FormatInt(int64(fieldOf(w.bytes, 2).value), 10)), nil
	case kind == "intOrString":
		return textNode(fieldOf(w.bytes, 3).bytes), nil
	case kind == "json":
		return d.embeddedJSON(fieldOf(w.bytes, 1).bytes, depth)
	}
	mapping := &yaml.Node{Kind: yaml.MappingNode}
	return mapping, d.fill(mapping, kind, w.bytes, depth)
}

// textNode returns text as it is, and other bytes in base64.
func textNode(raw []byte) *yaml.Node {
	if !isText(raw) {
		return stringNode(base64.StdEncoding.EncodeToString(raw))
	}
	return stringNode(string(raw))
}

func (d *objectDecoder) embeddedJSON(text []byte, depth int) (*yaml.Node, error) {
	node, err := parseJSON(text, &d.nodes, depth)
	if errors.Is(err, errNoDocument) {
		return textNode(text), nil
	}
	if err != nil {
		return nil, err
	}
	node.Style = yaml.FlowStyle // who manages which field would take more lines than the fields
	return node, nil
}

func isZero(node *yaml.Node) bool {
	if node.Kind != yaml.ScalarNode || node.Tag == stringTag {
		return len(node.Content) == 0 && node.Value == ""
	}
	return slices.Contains([]string{"0", "false", "null"}, node.Value)
}

// wireField is a field as protobuf encodes it.
type wireField struct {
	number  protowire.Number
	numeric bool
	value   uint64
	bytes   []byte
}

// nextField cuts the first field off a message. Kubernetes has integers and what has a length, and nothing else.
func nextField(encoded []byte) (w wireField, rest []byte, ok bool) {
	number, kind, n := protowire.ConsumeTag(encoded)
	if n < 0 || kind != protowire.VarintType && kind != protowire.BytesType {
		return w, nil, false
	}
	w.number, w.numeric, encoded = number, kind == protowire.VarintType, encoded[n:]
	if w.numeric {
		w.value, n = protowire.ConsumeVarint(encoded)
	} else {
		w.bytes, n = protowire.ConsumeBytes(encoded)
	}
	if n < 0 {
		return w, nil, false
	}
	return w, encoded[n:], true
}

func isMessage(encoded []byte) bool {
	ok := true
	for ok && len(encoded) > 0 {
		_, encoded, ok = nextField(encoded)
	}
	return ok
}

// wireFields returns the fields of a message, up to the first that is malformed.
func wireFields(encoded []byte) iter.Seq[wireField] {
	return func(yield func(wireField) bool) {
		for w, rest, ok := nextField(encoded); ok && yield(w); {
			w, rest, ok = nextField(rest)
		}
	}
}

// fieldOf returns the first field of a message with a number; an empty one if there is none.
func fieldOf(encoded []byte, number protowire.Number) wireField {
	for w := range wireFields(encoded) {
		if w.number == number {
			return w
		}
	}
	return wireField{}
}
