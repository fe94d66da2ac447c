package browse

import (
	"bytes"
	"cmp"
	_ "embed"
	"encoding/base64"
	"errors"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"kvd/internal/base/wire"
)

// kubernetesFields is the table of field names for the common kinds. The file describes its own
// format.
//
//go:embed kubernetes.txt
var kubernetesFields string

// kubernetesMagic is the prefix of objects that the API server stores as protobuf.
const kubernetesMagic = "k8s\x00"

// parseKubernetes decodes a Kubernetes object into roughly what kubectl shows. Fields that are not
// in the table are named by their numbers, so no field is omitted.
func parseKubernetes(value []byte) (*yaml.Node, error) {
	envelope, ok := bytes.CutPrefix(value, []byte(kubernetesMagic))
	if !ok || !isMessage(envelope) {
		return nil, errNoDocument
	}
	typeMeta := wire.Find(envelope, 1).Bytes
	version := string(wire.Find(typeMeta, 1).Bytes)
	kind := string(wire.Find(typeMeta, 2).Bytes)
	if kind == "" || !IsText([]byte(version+kind)) {
		return nil, errNoDocument
	}
	d := &objectDecoder{messages: map[string]map[wire.Number]field{}}
	message := version + "/" + kind
	if len(d.fieldsOf(message)) == 0 {
		message = "Object"
	}
	typeFields := []*yaml.Node{stringNode("apiVersion"), stringNode(version), stringNode("kind"), stringNode(kind)}
	object := &yaml.Node{Kind: yaml.MappingNode, Content: typeFields}
	return object, d.fill(object, message, wire.Find(envelope, 2).Bytes, 0)
}

// field is one field's entry in the table.
type field struct {
	name   string // empty for an inlined message
	kind   string
	list   bool
	keyed  bool // a map from strings to kind
	sparse bool // stored even when unset, so a zero value is omitted
}

// objectDecoder decodes one object.
type objectDecoder struct {
	messages map[string]map[wire.Number]field // cache of the table entries parsed so far
	nodes    nodeBudget
}

// fieldsOf returns the fields of a message. The result is empty if the message is not in the table.
func (d *objectDecoder) fieldsOf(message string) map[wire.Number]field {
	if fields, ok := d.messages[message]; ok {
		return fields
	}
	_, rest, _ := strings.Cut(kubernetesFields, "\n"+message+" = ")
	line, _, _ := strings.Cut(rest, "\n")
	fields := map[wire.Number]field{}
	for word := range strings.FieldsSeq(line) {
		number, word, _ := strings.Cut(word, ":")
		var f field
		f.name, f.kind, _ = strings.Cut(word, ":")
		f.kind, f.list = strings.CutPrefix(f.kind, "[]")
		f.kind, f.keyed = strings.CutPrefix(f.kind, "{}")
		kind, optional := strings.CutPrefix(f.kind, "*")
		f.kind = cmp.Or(kind, "string")
		f.sparse = !optional && !f.list && !f.keyed
		n, _ := strconv.Atoi(number)
		fields[wire.Number(n)] = f
	}
	d.messages[message] = fields
	return fields
}

// fill adds the fields of an encoded message to a mapping.
func (d *objectDecoder) fill(mapping *yaml.Node, message string, encoded []byte, depth int) error {
	if !isMessage(encoded) {
		return errNoDocument
	}
	collections := map[wire.Number]*yaml.Node{}
	for w := wire.Read(encoded); w.Next(); {
		f, known := d.fieldsOf(message)[w.Num]
		if !known {
			f = field{name: strconv.Itoa(int(w.Num))}
		}
		if f.name == "" {
			if err := d.fill(mapping, f.kind, w.Bytes, depth+1); err != nil {
				return err
			}
			continue
		}
		var nodes []*yaml.Node
		entry := w.Field
		if f.keyed {
			nodes = append(nodes, textNode(wire.Find(w.Bytes, 1).Bytes))
			entry = wire.Find(w.Bytes, 2)
		}
		node, err := d.value(f.kind, entry, depth+1)
		if err != nil {
			return err
		}
		if f.sparse && isZero(node) {
			continue
		}
		place(mapping, collections, w.Num, f, append(nodes, node))
	}
	return nil
}

// place adds one occurrence of a field to a mapping. nodes is a value, or a key and a value.
// collections holds the mapping's existing nodes by field number.
func place(mapping *yaml.Node, collections map[wire.Number]*yaml.Node, number wire.Number, f field, nodes []*yaml.Node) {
	to, again := collections[number]
	switch {
	case again && !f.keyed && to.Kind != yaml.SequenceNode: // a second occurrence shows that the field is repeated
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

// value decodes one value of the given kind. An empty kind means that the type is unknown.
func (d *objectDecoder) value(kind string, w wire.Field, depth int) (*yaml.Node, error) {
	if err := d.nodes.spend(depth); err != nil {
		return nil, err
	}
	switch {
	case w.Type == wire.Varint && kind == "bool":
		return literalNode(strconv.FormatBool(w.Uint != 0)), nil
	case w.Type == wire.Varint:
		return literalNode(strconv.FormatInt(int64(w.Uint), 10)), nil
	case kind == "string", kind == "" && (!isMessage(w.Bytes) || IsText(w.Bytes) && !bytes.HasPrefix(w.Bytes, []byte("\n"))):
		return textNode(w.Bytes), nil
	case kind == "bytes":
		return stringNode(base64.StdEncoding.EncodeToString(w.Bytes)), nil
	case kind == "time" && len(w.Bytes) == 0:
		return literalNode("null"), nil
	case kind == "time":
		at := time.Unix(int64(wire.Find(w.Bytes, 1).Uint), int64(wire.Find(w.Bytes, 2).Uint))
		return stringNode(at.UTC().Format(time.RFC3339Nano)), nil
	case kind == "quantity":
		return textNode(wire.Find(w.Bytes, 1).Bytes), nil
	case kind == "intOrString" && wire.Find(w.Bytes, 1).Uint == 0:
		return literalNode(strconv.FormatInt(int64(wire.Find(w.Bytes, 2).Uint), 10)), nil
	case kind == "intOrString":
		return textNode(wire.Find(w.Bytes, 3).Bytes), nil
	case kind == "json":
		return d.embeddedJSON(wire.Find(w.Bytes, 1).Bytes, depth)
	}
	mapping := &yaml.Node{Kind: yaml.MappingNode}
	return mapping, d.fill(mapping, kind, w.Bytes, depth)
}

// textNode returns a node with raw as text, or in base64 if raw is binary.
func textNode(raw []byte) *yaml.Node {
	if !IsText(raw) {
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
	node.Style = yaml.FlowStyle // in block style, managedFields would be longer than the object
	return node, nil
}

func isZero(node *yaml.Node) bool {
	if node.Kind != yaml.ScalarNode || node.Tag == stringTag {
		return len(node.Content) == 0 && node.Value == ""
	}
	return slices.Contains([]string{"0", "false", "null"}, node.Value)
}

// isMessage reports whether encoded can be a Kubernetes message, which has only varint and
// length-delimited fields.
func isMessage(encoded []byte) bool {
	r := wire.Read(encoded)
	for r.Next() {
		if r.Type != wire.Varint && r.Type != wire.Bytes {
			return false
		}
	}
	return r.Err() == nil
}
