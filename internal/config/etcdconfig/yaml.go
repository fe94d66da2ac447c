package etcdconfig

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"math"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"go.yaml.in/yaml/v3"

	"kvd/internal/base/textfile"
)

// errNotEtcdConfig means that a file is not an etcd configuration.
var errNotEtcdConfig = errors.New("not a configuration file of etcd")

// ParseYAML parses an etcd configuration file, which is YAML or JSON.
func (s Schema) ParseYAML(name string, data []byte) (*Config, error) {
	c := s.newConfig(name)
	return c, c.readYAML(data)
}

// importYAML is like ParseYAML, but rejects a file that has no etcd options.
func (s Schema) importYAML(name string, data []byte) (*Config, error) {
	c, err := s.ParseYAML(name, data)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", c.Source, err)
	}
	known := func(l Loss) bool { return !strings.HasPrefix(l.Why, noSuchOption) }
	if len(c.Settings) == 0 && len(c.Lost) > 0 && !slices.ContainsFunc(c.Lost, known) {
		return nil, fmt.Errorf("%s: %w: it has none of etcd's options; if it describes containers, "+
			"create a file with a [Service] line "+
			"followed by the etcd command as ExecStart=etcd --name=…, and import that file", c.Source, errNotEtcdConfig)
	}
	return c.withDataDir(), nil
}

func (c *Config) readYAML(data []byte) error {
	root, err := parseYAML(data)
	if err != nil {
		return err
	}
	for _, p := range pairsOf(root) {
		c.readTop(p)
	}
	c.rejectMisplacedCertAuth(root)
	c.translateV34()
	// etcd requires this option with flags and variables, but not in a file. kvd always requires
	// it.
	if c.Settings["listen-client-urls"] != nil && c.Settings["advertise-client-urls"] == nil {
		c.Settings["advertise-client-urls"] = &Setting{
			Text:   c.schema.Options["advertise-client-urls"].Default,
			Remark: "etcd's default; clients on other machines need the URL at which they can reach this member",
		}
	}
	return nil
}

// parseYAML reads one document, which must be a mapping.
func parseYAML(data []byte) (_ *yaml.Node, err error) {
	defer func() {
		if p := recover(); p != nil { // the parser can panic on malformed input
			err = fmt.Errorf("%w: the YAML parser failed: %v", errNotEtcdConfig, p)
		}
	}()
	var document yaml.Node
	switch err := yaml.Unmarshal(data, &document); {
	case errors.Is(err, io.EOF):
		return nil, fmt.Errorf("%w: it is empty", errNotEtcdConfig)
	case err != nil && bytes.Contains(data, []byte("\n\t")):
		return nil, fmt.Errorf("%w: %w; YAML does not allow tabs, so indent with spaces", errNotEtcdConfig, err)
	case err != nil:
		return nil, fmt.Errorf("%w: %w", errNotEtcdConfig, err)
	case len(document.Content) == 0:
		return nil, fmt.Errorf("%w: it is empty", errNotEtcdConfig)
	}
	root := document.Content[0]
	if root.Kind != yaml.MappingNode {
		return nil, fmt.Errorf("%w: it holds no options (name: value)", errNotEtcdConfig)
	}
	return root, nil
}

// pair is a key of a mapping and its value.
type pair struct{ key, value *yaml.Node }

// name returns the key in lowercase, because etcd matches keys case-insensitively.
func (p pair) name() string { return strings.ToLower(p.key.Value) }

// pairsOf returns the pairs of a mapping in order, followed by the merged (<<) pairs that it does
// not override.
func pairsOf(m *yaml.Node) []pair {
	var all []pair
	set := map[string]bool{}
	seen := map[*yaml.Node]bool{}
	var add func(m *yaml.Node)
	add = func(m *yaml.Node) {
		if m = resolve(m); seen[m] {
			return
		}
		seen[m] = true
		if m.Kind == yaml.SequenceNode {
			for _, each := range m.Content {
				add(each)
			}
			return
		}
		var merged, here []pair
		for k := 0; k+1 < len(m.Content); k += 2 {
			switch p := (pair{m.Content[k], resolve(m.Content[k+1])}); {
			case p.key.Tag == "!!merge":
				merged = append(merged, p)
			case !set[p.key.Value]:
				here = append(here, p)
			}
		}
		for _, p := range here { // after the loop above, so that duplicate keys are kept
			set[p.key.Value] = true
		}
		all = append(all, here...)
		for _, p := range merged {
			add(p.value)
		}
	}
	add(m)
	return all
}

// resolve returns the target of an alias, or n itself.
func resolve(n *yaml.Node) *yaml.Node {
	if n.Kind == yaml.AliasNode {
		return n.Alias
	}
	return n
}

// groups returns the options that etcd's file nests in mappings. It maps the group name and the key
// to the flag name.
func groups() map[string]map[string]string {
	client := map[string]string{"allowed-hostname": "client-cert-allowed-hostname"}
	peer := map[string]string{
		"allowed-cn": "peer-cert-allowed-cn", "allowed-hostname": "peer-cert-allowed-hostname",
		"skip-client-san-verification": "peer-skip-client-san-verification",
	}
	common := []string{
		"cert-file", "key-file", "client-cert-file", "client-key-file", "client-cert-auth", "trusted-ca-file", "auto-tls",
	}
	for _, name := range common {
		client[name] = name
		peer[name] = "peer-" + name
	}
	return map[string]map[string]string{
		"client-transport-security": client,
		"peer-transport-security":   peer,
		"clienttlsinfo":             {"crlfile": "client-crl-file"}, // Go field names, as etcd defines no other keys
		"peertlsinfo":               {"crlfile": "peer-crl-file"},
		"socket-options":            {"reuse-port": "socket-reuse-port", "reuse-address": "socket-reuse-address"},
		"discovery-config":          {"token": "discovery-token"},
		"discovery-config.client": {
			"endpoints":         "discovery-endpoints",
			"request-timeout":   "discovery-request-timeout",
			"dial-timeout":      "discovery-dial-timeout",
			"keepalive-time":    "discovery-keepalive-time",
			"keepalive-timeout": "discovery-keepalive-timeout",
		},
		"discovery-config.client.secure": {
			"cert":                     "discovery-cert",
			"key":                      "discovery-key",
			"cacert":                   "discovery-cacert",
			"insecure-transport":       "discovery-insecure-transport",
			"insecure-skip-tls-verify": "discovery-insecure-skip-tls-verify",
		},
		"discovery-config.client.auth": {"username": "discovery-user", "password": "discovery-password"},
	}
}

// unsupportedKeys returns the keys in etcd's file that affect etcd but that kvd does not support.
func unsupportedKeys() []string {
	return []string{
		"discovery-config.client.secure.server-name",
		"clienttlsinfo.insecureskipverify", "clienttlsinfo.servername",
		"peertlsinfo.insecureskipverify", "peertlsinfo.servername",
	}
}

// place returns the location of a key. The argument shown is the key's name for display.
func (c *Config) place(shown string, key *yaml.Node) Place {
	return Place{fmt.Sprintf("%s:%d (%s)", c.Source, key.Line, textfile.OneLine(shown)), c.Source, key.Line, key.Column}
}

// readTop reads one top-level key.
func (c *Config) readTop(p pair) {
	name := p.name()
	if groups()[name] != nil {
		c.readGroup(name, p)
		return
	}
	if strings.HasPrefix(name, "x-") {
		return // by convention, x- keys hold anchors for merging
	}
	for group, names := range groups() {
		for inner, flag := range names {
			if flag == name {
				c.lose(NoEffect, c.place(name, p.key), "etcd ignores it here; it belongs below %s, as %s", group, inner)
				return
			}
		}
	}
	if slices.Contains([]string{"raft-read-timeout", "raft-write-timeout"}, name) {
		c.lose(NoEffect, c.place(name, p.key), "etcd ignores it in the file; it is available only as a flag")
		return
	}
	c.readValue(name, name, p)
}

// rejectMisplacedCertAuth makes it an error that a request for client certificates is at the top level, where it is
// ignored, unless the right group requires certificates too.
func (c *Config) rejectMisplacedCertAuth(root *yaml.Node) {
	isOn := func(text string) bool {
		on, _ := strconv.ParseBool(text)
		return on
	}
	textOf := func(name string) string { return cmp.Or(c.Settings[name], new(Setting)).Text }
	for _, p := range pairsOf(root) {
		name := p.name()
		side, isRequest := strings.CutSuffix(name, "trusted-ca-file")
		if !isRequest {
			side, isRequest = strings.CutSuffix(name, "client-cert-auth")
			isRequest = isRequest && isOn(c.yaml11Bool(name, p.value.Value))
		}
		isRequired := isOn(textOf(side+"client-cert-auth")) || textOf(side+"trusted-ca-file") != ""
		if !isRequest || p.value.Value == "" || side != "" && side != "peer-" || isRequired {
			continue
		}
		for i := range c.Lost {
			if c.Lost[i].From == c.place(name, p.key) {
				c.Lost[i].Effect = OnEveryStart
				c.Lost[i].Why += "; until then, no certificate is required"
			}
		}
	}
}

// readGroup reads the keys of a mapping.
func (c *Config) readGroup(path string, p pair) {
	if p.value.Kind != yaml.MappingNode {
		if p.value.Tag != "!!null" {
			c.reject("", c.place(path, p.key), "expected a mapping of options")
		}
		return
	}
	for _, p := range pairsOf(p.value) {
		name := p.name()
		inner := path + "." + name
		if groups()[inner] != nil {
			c.readGroup(inner, p)
			continue
		}
		flag, ok := groups()[path][name]
		if !ok {
			w := NoEffect
			if slices.Contains(unsupportedKeys(), inner) && !slices.Contains([]string{"", "false"}, p.value.Value) {
				w = OnEveryStart
			}
			c.lose(w, c.place(inner, p.key), "kvd has no such option")
			continue
		}
		c.readValue(flag, inner, p)
	}
}

// readValue reads the value of the named option.
func (c *Config) readValue(name, shown string, p pair) {
	from := c.place(shown, p.key)
	value := p.value
	switch value.Kind {
	case yaml.ScalarNode:
		text := value.Value
		if value.Tag == "!!null" {
			text = ""
		}
		switch {
		case value.Tag == "!!int", value.Tag == "!!float":
			text = c.nanoseconds(name, plainInteger(text))
		case value.Tag == "!!str" && value.Style == 0: // without quotes
			text = c.yaml11Bool(name, text)
		}
		c.set(name, strings.TrimSpace(text), from)
	case yaml.SequenceNode:
		var all []string
		for _, item := range value.Content {
			if item = resolve(item); item.Kind != yaml.ScalarNode {
				c.reject(name, from, "a list with something other than strings")
				return
			}
			all = append(all, item.Value)
		}
		c.set(name, strings.Join(all, ","), from)
	default:
		if _, known := c.schema.Options[name]; !known {
			c.lose(NoEffect, from, "%s", c.whyUnknown(name))
			return
		}
		c.reject(name, from, "expected a value, found a mapping")
	}
}

// plainInteger rewrites an integer without an exponent. Template tools such as Helm write large
// integers with one, and etcd accepts them.
func plainInteger(text string) string {
	n, err := strconv.ParseFloat(text, 64)
	if err != nil || !strings.ContainsAny(text, ".eE") || n != math.Trunc(n) || math.Abs(n) >= math.MaxInt64 {
		return text
	}
	return strconv.FormatInt(int64(n), 10)
}

// yaml11Bool converts the YAML 1.1 booleans that etcd accepts, such as yes and off, to true or
// false.
func (c *Config) yaml11Bool(name, text string) string {
	if o, known := c.schema.Options[name]; known && !o.Boolean {
		return text
	}
	switch strings.ToLower(text) {
	case "y", "yes", "on":
		return "true"
	case "n", "no", "off":
		return "false"
	}
	return text
}

// nanoseconds adds a unit to a bare integer duration, which etcd's file measures in nanoseconds.
func (c *Config) nanoseconds(name, text string) string {
	n, err := strconv.ParseInt(text, 10, 64)
	if err != nil || isV34(name) || !c.schema.Options[strings.TrimPrefix(name, "experimental-")].Duration {
		return text
	}
	return time.Duration(n).String()
}

// yamlLine matches a line that is valid in YAML but not in TOML.
var yamlLine = regexp.MustCompile(`^\s*["']?[A-Za-z][A-Za-z0-9_-]*["']?\s*:(\s|$)`)

// LooksLikeYAML reports whether a file appears to be an etcd configuration file, which is YAML or
// JSON.
func LooksLikeYAML(name string, data []byte) bool {
	for text := range strings.Lines(string(data)) {
		text = strings.TrimSpace(text)
		switch {
		case text == "" || text[0] == '#':
			continue
		case strings.HasPrefix(text, "---") || text[0] == '{' || text[0] == '%' || yamlLine.MatchString(text):
			return true
		}
		break // the first line with content decides
	}
	return slices.Contains([]string{".yaml", ".yml", ".json"}, filepath.Ext(name)) && !strings.Contains(string(data), "=")
}
