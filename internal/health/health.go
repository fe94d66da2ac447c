// Package health defines how a member reports its condition: as a Report, which holds data and no text that a program
// has to read.
//
// Table says what each problem means. To add a problem, add a row there, and return New(code) from the component that
// detects it. The problem then appears in the status line, the health endpoints, the metric kvd_symptom, kvctl status,
// kvctl doctor and the web UI, and "make generate" writes its alert and its documentation. The manual calls the
// problem of a member a symptom.
package health

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"

	"kvd/internal/base/wire"
)

// Report is the condition of one member. It reaches a client in two parts, which need different rights:
//
//   - The response to Status has all but the Facts. It needs a login, because the problems and notices name hosts
//     and paths. Building it never waits for a disk.
//   - ReportPath serves the Facts and the codes of the problems. It shows only what /metrics shows, and needs no
//     login, which a member that cannot write could not grant.
type Report struct {
	Problems Problems `json:"problems,omitempty"`
	Notices  []Notice `json:"notices,omitempty"`
	Spare    bool     `json:"spare,omitempty"`  // the member is a learner that waits for autopilot to promote it
	Errors   []string `json:"errors,omitempty"` // the errors that etcd reports too, such as its alarms
	Facts    *Facts   `json:"facts,omitempty"`
}

// ReportPath is the HTTP path of a Report's public part.
const ReportPath = "/kvd/report"

// reportField is the number of a protobuf field that etcd does not use. In a StatusRequest, it asks for the Report, and
// in the response it holds the Report as JSON. Unlike metadata, such a field passes through every proxy.
const reportField = 52379

// Request returns the unknown fields of a StatusRequest that asks for a Report.
func Request() []byte { return wire.AppendBool(nil, reportField, true) }

// IsRequested reports whether an encoded StatusRequest asks for a Report.
func IsRequested(request []byte) bool { return wire.Find(request, reportField).Uint != 0 }

// Encode returns the report as the unknown fields of a StatusResponse.
func (r Report) Encode() ([]byte, error) {
	text, err := json.Marshal(r)
	return wire.AppendBytes(nil, reportField, text), err
}

// Decode returns the report in a StatusResponse of kvd or etcd, given its unknown fields and its errors.
func Decode(fields []byte, errors []string) (r Report) {
	if text := wire.Find(fields, reportField).Bytes; text == nil || json.Unmarshal(text, &r) != nil {
		return fromStatusErrors(errors)
	}
	return r
}

// Problem is one problem of a member.
type Problem struct {
	Code Code `json:"code"`
	Args Args `json:"args,omitempty"`
	// Text is a clause for operators that does not name the member. The member renders it, so that a client can
	// show a problem that it does not know.
	Text string `json:"text,omitempty"`
}

// Args holds the details of a problem by name.
type Args map[string]string

// ListSeparator separates the values in an argument that has several.
const ListSeparator = ", "

// New returns a problem. args alternate between names and values.
func New(code Code, args ...any) Problem {
	p := Problem{Code: code, Args: Args{}}
	for pair := range slices.Chunk(args, 2) {
		p.Args[fmt.Sprint(pair[0])] = strings.ToValidUTF8(fmt.Sprint(pair[1]), "?")
	}
	p.Text = Table(p.Args).Row(code).Text
	return p
}

// String returns the code and the text.
func (p Problem) String() string { return string(p.Code) + ": " + p.Text }

// WithRemedy returns the text and the remedy, for a log or an error.
func (p Problem) WithRemedy() string {
	return p.Text + "; " + Table(p.Args).Row(p.Code).Remedy.String()
}

// Problems holds the problems of one member, in the order of Table.
type Problems []Problem

// Merge returns the problems of several lists, in the order of Table.
func Merge(lists ...Problems) Problems {
	all := slices.Concat(lists...)
	if len(all) > 1 {
		rows := Table(nil)
		slices.SortStableFunc(all, func(a, b Problem) int { return rows.index(a.Code) - rows.index(b.Code) })
	}
	return all
}

// Find returns the first problem whose code satisfies the predicate.
func (l Problems) Find(matches func(Code) bool) (Problem, bool) {
	for _, p := range l {
		if matches(p.Code) {
			return p, true
		}
	}
	return Problem{}, false
}

// Has reports whether the list has a problem with one of the codes.
func (l Problems) Has(codes ...Code) bool {
	return slices.ContainsFunc(l, func(p Problem) bool { return slices.Contains(codes, p.Code) })
}
