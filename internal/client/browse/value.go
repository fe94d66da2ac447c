package browse

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"errors"
	"regexp"
	"slices"
	"strings"
	"sync"
	"unicode"
	"unicode/utf8"

	"go.yaml.in/yaml/v3"
)

// Limits on displaying one value.
const (
	shownBytes = 256 << 10 // much more text stalls a browser
	maxDepth   = 48        // indentation grows quadratically with the depth
	maxNodes   = 50_000    // a larger document is shown undecoded
)

// Format is a display format for a value.
type Format string

// The display formats.
const (
	JSON Format = "json"
	YAML Format = "yaml"
	Text Format = "text"
	Hex  Format = "hex"
)

// Rendering is a value formatted for display.
type Rendering struct {
	Formats []Format `json:"formats"` // the available formats, best first
	Format  Format   `json:"format"`
	Text    string   `json:"text"`
	Cut     bool     `json:"cut,omitempty"`  // the text is truncated
	Note    string   `json:"note,omitempty"` // describes the detected type of the value
}

// Render formats a value in the wanted format, or in the best one if the wanted format does not
// apply.
func Render(value []byte, wanted Format) (r Rendering) {
	document, err := parseJSON(value, new(nodeBudget), 0)
	if err == nil {
		r.Formats = []Format{JSON, YAML}
	} else if document, err = parseKubernetes(value); err == nil {
		r.Formats = []Format{YAML, JSON}
		r.Note = "A Kubernetes object, decoded from protobuf."
	} else if bytes.HasPrefix(value, []byte("k8s:enc:")) {
		r.Note = "Encrypted by the Kubernetes API server. Only the API server has the encryption key."
	}
	if IsText(value) {
		r.Formats = append(r.Formats, Text, Hex)
	} else {
		r.Formats = append(r.Formats, Hex, Text)
	}
	r.Format = r.Formats[0]
	if slices.Contains(r.Formats, wanted) {
		r.Format = wanted
	}
	var text []byte
	switch r.Format {
	case JSON:
		text = appendJSON(nil, document, "\n")
	case YAML:
		text = yamlOf(document)
	case Text:
		text = value
	case Hex:
		text = []byte(hex.Dump(value[:min(len(value), shownBytes/4)])) // the dump has over four characters per byte
	}
	r.Text = EscapeLines(string(text[:min(len(text), shownBytes)]))
	r.Cut = len(text) > shownBytes
	return r
}

// Decode returns a Kubernetes object that is stored as protobuf or JSON, or any other JSON document,
// as YAML. Unlike Render, it neither truncates nor escapes the text. It reports false for all other
// values.
func Decode(value []byte) ([]byte, bool) {
	document, err := parseJSON(value, new(nodeBudget), 0)
	if err != nil {
		document, err = parseKubernetes(value)
	}
	if err != nil {
		return nil, false
	}
	return yamlOf(document), true
}

// IsText reports whether value is UTF-8 without control characters other than white space.
func IsText(value []byte) bool {
	return utf8.Valid(value) && !bytes.ContainsFunc(value, func(r rune) bool { return unicode.IsControl(r) && !unicode.IsSpace(r) })
}

// A document is a tree of YAML nodes, whatever its source format, because YAML nodes preserve the
// order of fields and the exact digits of numbers.

const stringTag = "!!str"

// ambiguous matches the strings that YAML 1.1, which kubectl reads, takes for Booleans, numbers in
// base 60 or operators. The encoder quotes only what is ambiguous in YAML 1.2.
var ambiguous = sync.OnceValue(func() *regexp.Regexp {
	return regexp.MustCompile(`^((?i:y|n|yes|no|on|off)|[-+]?\d[\d_]*(:[0-5]?\d)+(\.[\d_]*)?|=|<<)$`)
})

func stringNode(text string) *yaml.Node {
	node := &yaml.Node{Kind: yaml.ScalarNode, Tag: stringTag, Value: text}
	if ambiguous().MatchString(text) {
		node.Style = yaml.DoubleQuotedStyle
	}
	return node
}

// literalNode returns a node for a number, true, false or null.
func literalNode(text string) *yaml.Node { return &yaml.Node{Kind: yaml.ScalarNode, Value: text} }

var (
	errNoDocument = errors.New("not a document")
	errTooLarge   = errors.New("the document is too deep or too large")
)

// nodeBudget counts the nodes of a document while it is built, and enforces maxNodes and maxDepth.
type nodeBudget int

func (b *nodeBudget) spend(depth int) error {
	*b++
	if *b > maxNodes || depth > maxDepth {
		return errTooLarge
	}
	return nil
}

// parseJSON parses a JSON object or array. It rejects scalars, which are better shown as text.
func parseJSON(value []byte, b *nodeBudget, depth int) (*yaml.Node, error) {
	if first := bytes.TrimSpace(value); len(first) == 0 || first[0] != '{' && first[0] != '[' || !utf8.Valid(value) || !json.Valid(value) {
		return nil, errNoDocument
	}
	tokens := json.NewDecoder(bytes.NewReader(value))
	tokens.UseNumber()
	return readJSON(tokens, b, depth)
}

func readJSON(tokens *json.Decoder, b *nodeBudget, depth int) (*yaml.Node, error) {
	token, err := tokens.Token()
	if err = errors.Join(err, b.spend(depth)); err != nil {
		return nil, err
	}
	switch token := token.(type) {
	case string:
		return stringNode(token), nil
	case json.Delim:
		node := &yaml.Node{Kind: yaml.SequenceNode}
		if token == '{' {
			node.Kind = yaml.MappingNode
		}
		for tokens.More() {
			child, err := readJSON(tokens, b, depth+1)
			if err != nil {
				return nil, err
			}
			node.Content = append(node.Content, child)
		}
		_, err := tokens.Token()
		return node, err
	}
	text, err := json.Marshal(token)
	return literalNode(string(text)), err
}

// appendJSON appends a document as indented JSON. line is the newline and indentation for the
// current depth.
func appendJSON(b []byte, node *yaml.Node, line string) []byte {
	if node.Kind == yaml.ScalarNode {
		if node.Tag != stringTag {
			return append(b, node.Value...)
		}
		var quoted strings.Builder
		encoder := json.NewEncoder(&quoted)
		encoder.SetEscapeHTML(false) // the browser displays it as text
		encoder.Encode(node.Value)   //nolint:errcheck // encoding a string into memory cannot fail
		return append(b, strings.TrimSuffix(quoted.String(), "\n")...)
	}
	brackets, inner := "[]", line+"  "
	if node.Kind == yaml.MappingNode {
		brackets = "{}"
	}
	b = append(b, brackets[0])
	for i, child := range node.Content {
		switch {
		case node.Kind == yaml.MappingNode && i%2 == 1:
			b = append(b, ": "...)
		case i > 0:
			b = append(append(b, ','), inner...)
		default:
			b = append(b, inner...)
		}
		b = appendJSON(b, child, inner)
	}
	if len(node.Content) > 0 {
		b = append(b, line...)
	}
	return append(b, brackets[1])
}

func yamlOf(document *yaml.Node) []byte {
	var text bytes.Buffer
	encoder := yaml.NewEncoder(&text)
	encoder.SetIndent(2)
	if err := errors.Join(encoder.Encode(document), encoder.Close()); err != nil {
		return appendJSON(nil, document, "\n") // JSON is valid YAML
	}
	return text.Bytes()
}
