package etcdconfig

import (
	"cmp"
	"errors"
	"fmt"
	"path/filepath"
	"strings"

	"go.yaml.in/yaml/v3"

	"kvd/internal/base/textfile"
)

// isPod reports whether a document is a Kubernetes pod manifest, such as kubeadm's
// /etc/kubernetes/manifests/etcd.yaml.
func isPod(root *yaml.Node) bool {
	kind := child(root, "kind")
	return kind != nil && kind.Value == "Pod" && child(root, "spec") != nil
}

// importPod reads the command and the variables in a pod's manifest.
func (schema Schema) importPod(name string, root *yaml.Node, read readFunc) (*Config, error) {
	s := invocation{schema: schema, source: name}
	spec := child(root, "spec")
	for _, container := range elements(child(spec, "containers")) {
		words := append(elements(child(container, "command")), elements(child(container, "args"))...)
		if len(words) == 0 || filepath.Base(words[0].Value) != "etcd" {
			continue
		}
		var flags []located
		for _, w := range words[1:] {
			flags = append(flags, located{w.Value, fmt.Sprintf("%s:%d", textfile.OneLine(name), w.Line)})
		}
		for _, v := range elements(child(container, "env")) {
			if err := s.podVariable(name, v); err != nil {
				return nil, err
			}
		}
		if err := checkPodFlags(flags, movedDirectories(spec, container)); err != nil {
			return nil, err
		}
		if err := s.addFlags(flags); err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		return s.resolve(read)
	}
	return nil, fmt.Errorf("%s: %w: it is a pod, and no container has etcd as its command", name, errNotEtcdConfig)
}

// checkPodFlags rejects flags whose values would mean something different outside the container.
func checkPodFlags(flags []located, moved map[string]string) error {
	for _, f := range flags {
		if strings.Contains(f.text, "$(") {
			return fmt.Errorf("%s: Kubernetes substitutes a variable in %q; replace it with its value", f.place, f.text)
		}
		_, value, given := strings.Cut(f.text, "=")
		if !given {
			value = f.text
		}
		for inside, outside := range moved {
			if value == inside || strings.HasPrefix(value, strings.TrimSuffix(inside, "/")+"/") {
				return fmt.Errorf("%s: %s is %s outside of the container; use the host path instead", f.place, inside, outside)
			}
		}
	}
	return nil
}

// movedDirectories maps the container's mount paths to their host paths, where the two differ.
func movedDirectories(spec, container *yaml.Node) map[string]string {
	moved := map[string]string{}
	for _, mount := range elements(child(container, "volumeMounts")) {
		inside := textOf(child(mount, "mountPath"))
		for _, volume := range elements(child(spec, "volumes")) {
			if textOf(child(volume, "name")) != textOf(child(mount, "name")) {
				continue
			}
			outside := filepath.Join(textOf(child(child(volume, "hostPath"), "path")), textOf(child(mount, "subPath")))
			outside = cmp.Or(outside, "no directory of the host")
			if outside != filepath.Clean(inside) {
				moved[inside] = outside
			}
		}
	}
	return moved
}

func textOf(n *yaml.Node) string {
	if n == nil {
		return ""
	}
	return n.Value
}

// podVariable adds an ETCD_ variable of a container.
func (inv *invocation) podVariable(file string, v *yaml.Node) error {
	name := child(v, "name")
	value := child(v, "value")
	if name == nil || !strings.HasPrefix(name.Value, "ETCD_") {
		return nil
	}
	place := variablePlace(file, name.Line, name.Value)
	if child(v, "valueFrom") != nil {
		return errors.New(place.Text + ": Kubernetes takes its value from elsewhere (valueFrom); " +
			"replace that with the literal value")
	}
	if value != nil {
		inv.variables = append(inv.variables, assignment{name.Value, value.Value, place})
	}
	return nil
}

// child returns the value of a key in a mapping, or nil if there is none.
func child(n *yaml.Node, key string) *yaml.Node {
	if n == nil || resolve(n).Kind != yaml.MappingNode {
		return nil
	}
	for _, p := range pairsOf(n) {
		if p.key.Value == key {
			return resolve(p.value)
		}
	}
	return nil
}

// elements returns the items of a sequence.
func elements(n *yaml.Node) (all []*yaml.Node) {
	if n == nil || n.Kind != yaml.SequenceNode {
		return nil
	}
	for _, item := range n.Content {
		all = append(all, resolve(item))
	}
	return all
}
