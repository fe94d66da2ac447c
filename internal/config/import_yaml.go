package config

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"go.yaml.in/yaml/v3"
)

// ErrNotEtcds says that a file is no configuration of etcd's.
var ErrNotEtcds = errors.New("not a configuration file of etcd")

// ImportYAML makes kvd's file of etcd's own kind of file, which is YAML or JSON.
func ImportYAML(name string, data []byte) (*Imported, error) {
	i := newImporting(name)
	if err := i.readYAML(data); err != nil {
		return nil, fmt.Errorf("%s: %w", i.source, err)
	}
	etcds := func(l loss) bool { return !strings.HasPrefix(l.why, noSuchOption) }
	if len(i.given) == 0 && len(i.lost) > 0 && !slices.ContainsFunc(i.lost, etcds) {
		return nil, fmt.Errorf("%s: %w: it has none of etcd's options; where containers are described, write the command that starts etcd into a file, "+
			"as ExecStart=etcd --name=… below a line [Service], and give that", i.source, ErrNotEtcds)
	}
	return i.finish(), nil
}

// readYAML takes the options of a file over.
func (i *importing) readYAML(data []byte) error {
	root, err := parseYAML(data)
	if err != nil {
		return err
	}
	for _, p := range pairsOf(root) {
		i.top(p)
	}
	i.becoming()
	i.advertise()
	return nil
}

// parseYAML reads one document, which must be a mapping.
func parseYAML(data []byte) (_ *yaml.Node, err error) {
	defer func() {
		if p := recover(); p != nil { // the parser has had such faults
			err = fmt.Errorf("%w: the parser of YAML gave up: %v", ErrNotEtcds, p)
		}
	}()
	var document yaml.Node
	switch err := yaml.Unmarshal(data, &document); {
	case errors.Is(err, io.EOF):
		return nil, fmt.Errorf("%w: it is empty", ErrNotEtcds)
	case err != nil && bytes.Contains(data, []byte("\n\t")):
		return nil, fmt.Errorf("%w: %w; YAML takes no tabs, indent by blanks", ErrNotEtcds, err)
	case err != nil:
		return nil, fmt.Errorf("%w: %w%s", ErrNotEtcds, err, pastedLine(data))
	case len(document.Content) == 0:
		return nil, fmt.Errorf("%w: it is empty", ErrNotEtcds)
	}
	root := document.Content[0]
	if root.Kind != yaml.MappingNode {
		return nil, fmt.Errorf("%w: it holds no options (name: value)%s", ErrNotEtcds, pastedLine(data))
	}
	return root, nil
}

// pair is a key of a mapping and its value.
type pair struct{ key, value *yaml.Node }

// name returns the key as etcd finds it: whatever the case of its letters.
func (p pair) name() string { return strings.ToLower(p.key.Value) }

// pairsOf returns the keys of a mapping and their values, in order, and behind them
// what it merges (<<) and does not set itself.
func pairsOf(m *yaml.Node) []pair {
	var all []pair
	set, seen := map[string]bool{}, map[*yaml.Node]bool{}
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
		for _, p := range here { // only now: one that comes twice in a mapping is set twice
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

// resolve returns what an alias stands for.
func resolve(n *yaml.Node) *yaml.Node {
	if n.Kind == yaml.AliasNode {
		return n.Alias
	}
	return n
}

// groups returns the options that etcd's file has in a mapping of their own: by its
// name and theirs, the name of the flag.
func groups() map[string]map[string]string {
	client := map[string]string{"allowed-hostname": "client-cert-allowed-hostname"}
	peer := map[string]string{
		"allowed-cn": "peer-cert-allowed-cn", "allowed-hostname": "peer-cert-allowed-hostname",
		"skip-client-san-verification": "peer-skip-client-san-verification",
	}
	for _, name := range []string{"cert-file", "key-file", "client-cert-file", "client-key-file", "client-cert-auth", "trusted-ca-file", "auto-tls"} {
		client[name], peer[name] = name, "peer-"+name
	}
	return map[string]map[string]string{
		"client-transport-security": client,
		"peer-transport-security":   peer,
		"clienttlsinfo":             {"crlfile": "client-crl-file"}, // the names of fields: there are no others
		"peertlsinfo":               {"crlfile": "peer-crl-file"},
		"socket-options":            {"reuse-port": "socket-reuse-port", "reuse-address": "socket-reuse-address"},
		"discovery-config":          {"token": "discovery-token"},
		"discovery-config.client": {
			"endpoints": "discovery-endpoints", "request-timeout": "discovery-request-timeout", "dial-timeout": "discovery-dial-timeout",
			"keepalive-time": "discovery-keepalive-time", "keepalive-timeout": "discovery-keepalive-timeout",
		},
		"discovery-config.client.secure": {
			"cert": "discovery-cert", "key": "discovery-key", "cacert": "discovery-cacert",
			"insecure-transport": "discovery-insecure-transport", "insecure-skip-tls-verify": "discovery-insecure-skip-tls-verify",
		},
		"discovery-config.client.auth": {"username": "discovery-user", "password": "discovery-password"},
	}
}

// lacking returns options of etcd's file that do something there and not in kvd.
func lacking() []string {
	return []string{
		"discovery-config.client.secure.server-name",
		"clienttlsinfo.insecureskipverify", "clienttlsinfo.servername", "peertlsinfo.insecureskipverify", "peertlsinfo.servername",
	}
}

// place returns where a key stands. Shown is what it is called there.
func (i *importing) place(shown string, key *yaml.Node) at {
	return at{
		Origin: Origin{FromFile, fmt.Sprintf("%s:%d (%s)", i.source, key.Line, oneLine(shown))},
		file:   i.source, line: key.Line, column: key.Column,
	}
}

// top takes one key at the top of the file.
func (i *importing) top(p pair) {
	name := p.name()
	if groups()[name] != nil {
		i.group(name, p)
		return
	}
	if strings.HasPrefix(name, "x-") {
		return // by custom, what is merged elsewhere
	}
	for group, names := range groups() {
		for inner, flag := range names {
			if flag == name {
				i.lose(ignored, i.place(name, p.key), "etcd ignores it here; it belongs below %s, as %s", group, inner)
				return
			}
		}
	}
	if slices.Contains([]string{"raft-read-timeout", "raft-write-timeout"}, name) {
		i.lose(ignored, i.place(name, p.key), "etcd ignores it in the file; it is a flag alone")
		return
	}
	i.yaml(name, name, p)
}

// group takes the keys of a mapping.
func (i *importing) group(path string, p pair) {
	if p.value.Kind != yaml.MappingNode {
		if p.value.Tag != "!!null" {
			i.refuse("", i.place(path, p.key), "it should hold options of its own")
		}
		return
	}
	for _, p := range pairsOf(p.value) {
		name := p.name()
		inner := path + "." + name
		if groups()[inner] != nil {
			i.group(inner, p)
			continue
		}
		flag, ok := groups()[path][name]
		if !ok {
			w := ignored
			if slices.Contains(lacking(), inner) && !slices.Contains([]string{"", "false"}, p.value.Value) {
				w = decisive
			}
			i.lose(w, i.place(inner, p.key), "kvd has no such option")
			continue
		}
		i.yaml(flag, inner, p)
	}
}

// yaml takes one value for the option of that name.
func (i *importing) yaml(name, shown string, p pair) {
	from, value := i.place(shown, p.key), p.value
	switch value.Kind {
	case yaml.ScalarNode:
		text := value.Value
		if value.Tag == "!!null" {
			text = ""
		}
		switch {
		case value.Tag == "!!int", value.Tag == "!!float":
			text = i.nanoseconds(name, whole(text))
		case value.Tag == "!!str" && value.Style == 0: // without quotes
			text = i.truth(name, text)
		}
		i.take(name, strings.TrimSpace(text), from)
	case yaml.SequenceNode:
		var all []string
		for _, item := range value.Content {
			if item = resolve(item); item.Kind != yaml.ScalarNode {
				i.refuse(name, from, "a list with something other than strings")
				return
			}
			all = append(all, item.Value)
		}
		i.take(name, strings.Join(all, ","), from)
	default:
		if i.loader.names[name] == nil {
			i.lose(ignored, from, "%s", i.unknown(name))
			return
		}
		i.refuse(name, from, "a mapping where a value should be")
	}
}
