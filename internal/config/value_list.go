package config

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"net/url"
	"slices"
	"strings"

	"kvd/internal/bootstrap"
)

// tomlList accepts a string or an array of strings, which it joins with commas.
func tomlList(v any) (string, bool) {
	if s, ok := v.(string); ok {
		return s, true
	}
	items, ok := v.([]any)
	if !ok {
		return "", false
	}
	texts := make([]string, len(items))
	for i, item := range items {
		texts[i], ok = item.(string)
		if !ok {
			return "", false
		}
	}
	return strings.Join(texts, ","), true
}

// items splits a comma-separated list and trims the spaces around each item.
func items(s string) []string {
	if s == "" {
		return nil
	}
	all := strings.Split(s, ",")
	for i, item := range all {
		all[i] = strings.TrimSpace(item)
	}
	return all
}

// set is a comma-separated list that is sorted and deduplicated.
type set struct{ to *[]string }

func (l set) set(s string) error {
	*l.to = items(s)
	slices.Sort(*l.to)
	*l.to = slices.Compact(*l.to)
	return nil
}
func (l set) text() string            { return strings.Join(*l.to, ",") }
func (set) want() string              { return "list" }
func (set) toml(v any) (string, bool) { return tomlList(v) }

// list is a comma-separated list that keeps its order.
type list struct{ to *[]string }

func (l list) set(s string) error {
	*l.to = items(s)
	return nil
}
func (l list) text() string            { return strings.Join(*l.to, ",") }
func (list) want() string              { return "list" }
func (list) toml(v any) (string, bool) { return tomlList(v) }

// urls is a comma-separated list of URLs that is sorted and deduplicated. As in etcd, an empty
// string selects the default.
type urls struct {
	to          *[]url.URL
	defaultText string
}

func (l urls) set(s string) error {
	s = cmp.Or(s, l.defaultText)
	if s == "" {
		*l.to = nil
		return nil
	}
	parsed, err := parseURLs(strings.Split(s, ","))
	if err != nil {
		return err
	}
	*l.to = parsed
	return nil
}
func (l urls) text() string            { return joinURLs(*l.to) }
func (urls) want() string              { return "list of URLs" }
func (urls) toml(v any) (string, bool) { return tomlList(v) }

// parseURLs parses URLs by etcd's rules, sorts them and removes duplicates.
func parseURLs(texts []string) ([]url.URL, error) {
	var all []url.URL
	for _, text := range texts {
		u, err := parseURL(strings.TrimSpace(text))
		if err != nil {
			return nil, err
		}
		all = append(all, *u)
	}
	if len(all) == 0 {
		return nil, errors.New("no valid URLs given")
	}
	slices.SortFunc(all, func(a, b url.URL) int { return strings.Compare(a.String(), b.String()) })
	return slices.CompactFunc(all, func(a, b url.URL) bool { return a.String() == b.String() }), nil
}

// parseURL parses one URL. For a bare HOST:PORT, the error suggests the correct form.
func parseURL(text string) (*url.URL, error) {
	if _, _, err := net.SplitHostPort(text); err == nil && !strings.Contains(text, "/") && !strings.HasPrefix(text, "unix") {
		return nil, fmt.Errorf("URL scheme must be http, https, unix, or unixs: %s; "+
			"write http://%[1]s, or https:// for TLS", text)
	}
	return bootstrap.ParseURL(text)
}

// URLStrings returns URLs as text.
func URLStrings(urls []url.URL) []string {
	texts := make([]string, len(urls))
	for i, u := range urls {
		texts[i] = u.String()
	}
	return texts
}

// joinURLs formats URLs as a comma-separated list.
func joinURLs(urls []url.URL) string { return strings.Join(URLStrings(urls), ",") }

// origins is the list of allowed CORS origins: URLs, or "*".
type origins struct{ to *[]string }

func (o origins) set(s string) error {
	if s == "*" || s == "" {
		*o.to = strings.Fields(s)
		return nil
	}
	parsed, err := parseURLs(items(s))
	if err != nil {
		return err
	}
	*o.to = strings.Split(joinURLs(parsed), ",")
	return nil
}
func (o origins) text() string            { return strings.Join(*o.to, ",") }
func (origins) want() string              { return "* or list of URLs" }
func (origins) toml(v any) (string, bool) { return tomlList(v) }

// InitialCluster lists the members of a new cluster. A name appears more than once in the option if
// the member has several URLs.
type InitialCluster struct {
	Members map[string][]url.URL // each list sorted
	written string
}

// String returns the list as it was written.
func (c InitialCluster) String() string { return c.written }

// Seeds returns the members, sorted by name, in the form that package bootstrap uses.
func (c InitialCluster) Seeds() []bootstrap.Seed {
	var all []bootstrap.Seed
	for _, name := range slices.Sorted(maps.Keys(c.Members)) {
		all = append(all, bootstrap.Seed{Name: name, PeerURLs: URLStrings(c.Members[name])})
	}
	return all
}

// ParseInitialCluster parses a comma-separated list of NAME=URL pairs.
func ParseInitialCluster(text string) (c InitialCluster, err error) {
	err = members{&c}.set(text)
	return c, err
}

// ParseURLs parses a comma-separated list of URLs by etcd's rules.
func ParseURLs(text string) (all []url.URL, err error) {
	return parseURLs(strings.Split(text, ","))
}

type members struct{ to *InitialCluster }

func (m members) set(s string) error {
	texts := map[string][]string{}
	for _, pair := range items(s) {
		if pair == "" {
			continue
		}
		name, u, ok := strings.Cut(pair, "=")
		if !ok {
			return fmt.Errorf("error setting up initial cluster: %q has no name; write NAME=URL", pair)
		}
		name = strings.TrimSpace(name)
		texts[name] = append(texts[name], u)
	}
	cluster := InitialCluster{written: s, Members: map[string][]url.URL{}}
	for name, list := range texts {
		parsed, err := parseURLs(list)
		if err != nil {
			return fmt.Errorf("error setting up initial cluster: %w", err)
		}
		cluster.Members[name] = parsed
	}
	*m.to = cluster
	return nil
}
func (m members) text() string            { return m.to.written }
func (members) want() string              { return "list of NAME=URL" }
func (members) toml(v any) (string, bool) { return tomlList(v) }
