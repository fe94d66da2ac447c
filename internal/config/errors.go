package config

import (
	"fmt"
	"slices"
	"strings"

	"kvd/internal/base/prose"
)

// Error is a single configuration error.
type Error struct {
	Source     string `json:"source"` // "/etc/kvd/kvd.toml:12:1", "environment KVD_NAME", "flag --name"
	File       string `json:"file,omitempty"`
	Line       int    `json:"line,omitempty"` // starting at 1
	Column     int    `json:"column,omitempty"`
	Key        string `json:"key,omitempty"` // the offending option, if any
	Problem    string `json:"problem"`
	Suggestion string `json:"suggestion,omitempty"` // the remedy
}

func (e Error) Error() string {
	text := e.Source + ": "
	if e.Key != "" && !strings.HasSuffix(e.Source, "--"+e.Key) {
		text += e.Key + ": "
	}
	text += e.Problem
	if e.Suggestion != "" {
		text += "; " + e.Suggestion
	}
	return text
}

// Errors is a list of configuration errors, ordered by source.
type Errors []Error

func (e Errors) Error() string {
	texts := make([]string, len(e))
	for i, e := range e {
		texts[i] = e.Error()
	}
	return strings.Join(texts, "\n")
}

// location is where a value was set or an error was found.
type location struct {
	Origin
	file         string
	line, column int
}

func atFlag(name string) location {
	return location{Origin: Origin{FromFlag, "flag --" + name}}
}

func atCommandLine() location {
	return location{Origin: Origin{FromFlag, "command line"}}
}

func atVariable(name string) location {
	return location{Origin: Origin{FromEnvironment, "environment " + name}}
}

func atFile(file string, p position) location {
	place := file
	if p.line > 0 {
		place = fmt.Sprintf("%s:%d:%d", file, p.line, p.column)
	}
	return location{Origin: Origin{FromFile, place}, file: file, line: p.line, column: p.column}
}

func (l location) newError(key, problem, suggestion string) Error {
	return Error{
		Source: l.Place, File: l.file, Line: l.line, Column: l.column,
		Key: key, Problem: problem, Suggestion: suggestion,
	}
}

// optionForGRPCProxyFlag returns the kvd option that corresponds to a flag of etcd's grpc-proxy, or "" if
// there is none.
func optionForGRPCProxyFlag(name string) string {
	return map[string]string{
		"endpoints":                          "proxy-endpoints",
		"listen-addr":                        "listen-client-urls",
		"advertise-client-url":               "advertise-client-urls",
		"metrics-addr":                       "listen-metrics-urls",
		"cacert":                             "trusted-ca-file",
		"cert":                               "client-cert-file",
		"key":                                "client-key-file",
		"max-send-bytes":                     "max-request-bytes",
		"namespace":                          "proxy-namespace",
		"resolver-prefix":                    "proxy-resolver-prefix",
		"resolver-ttl":                       "proxy-resolver-ttl",
		"experimental-leasing-prefix":        "proxy-leasing-prefix",
		"experimental-serializable-ordering": "proxy-serializable-ordering",
	}[name]
}

// suggest returns a hint for an unknown option name, or "".
func suggest(name string, known []string) string {
	plain, old := strings.CutPrefix(name, "experimental-")
	if ours := optionForGRPCProxyFlag(name); ours != "" {
		return "this is a flag of etcd's grpc-proxy; use " + ours
	}
	switch {
	case old && slices.Contains(known, plain):
		return "it is no longer experimental; write " + plain
	case old:
		return "experimental options have become regular options or feature-gates"
	case name == "discovery" || name == "discovery-proxy":
		return "the etcd v2 discovery service is not supported; see discovery-endpoints"
	case name == "enable-v2" || name == "debug" || name == "log-package-levels" || name == "log-output" ||
		name == "proxy-read-timeout" || name == "proxy-write-timeout":
		return "this etcd 3.4 option has been removed"
	}
	return didYouMean(name, known)
}

// didYouMean suggests the known word that is closest to word. It returns "" if none is close enough
// for word to be a misspelling.
func didYouMean(word string, known []string) string {
	best := ""
	minDistance := 1 + max(1, min(3, len(word)/3))
	for _, k := range known {
		if d := prose.Distance(word, k); d < minDistance {
			best, minDistance = k, d
		}
	}
	if best == "" {
		return ""
	}
	return fmt.Sprintf("did you mean %q?", best)
}
