// Package remedy describes what an operator should do. A remedy keeps its commands apart from its prose until it is
// rendered for a Shell, so each command runs as printed, and no text is ever searched for commands.
package remedy

import (
	"fmt"
	"slices"
	"strings"
)

// Remedy is a list of steps. It is empty if there is nothing to do.
type Remedy []Step

// Step is one sentence, without its period.
type Step []Part

// Part is prose or a command. The functions in shell.go return the commands.
type Part struct {
	kind     kind
	text     string // as it reads on a host with systemd
	endpoint string // see KvctlAt
}

type separator bool

// Then begins the next step in the arguments of New.
const Then separator = true

// New concatenates commands, remedies, and other values, which become prose:
//
//	New("run ", Kvctl("member list"), Then, "If a member is missing, see ", Logs())
func New(parts ...any) Remedy {
	r := Remedy{nil}
	add := func(parts ...Part) { r[len(r)-1] = append(r[len(r)-1], parts...) }
	for _, part := range parts {
		switch part := part.(type) {
		case separator:
			r = append(r, nil)
		case Part:
			add(part)
		case Remedy:
			for i, step := range part {
				if i > 0 {
					r = append(r, nil)
				}
				add(step...)
			}
		default:
			add(Part{text: fmt.Sprint(part)})
		}
	}
	return slices.DeleteFunc(r, func(s Step) bool { return len(s) == 0 })
}

// Span is a rendered Part.
type Span struct {
	Text      string `json:"text"`
	IsCommand bool   `json:"command,omitempty"`
}

// Spans renders each step. All steps but the last end with a period.
func (r Remedy) Spans(sh Shell) [][]Span {
	steps := make([][]Span, len(r))
	for i, step := range r {
		for _, part := range step {
			steps[i] = append(steps[i], Span{sh.render(part), part.kind >= command})
		}
		if i < len(r)-1 {
			steps[i] = append(steps[i], Span{Text: "."})
		}
	}
	return steps
}

// Render returns the remedy as text, with mark before and after each command.
func (r Remedy) Render(sh Shell, mark string) string {
	steps := make([]string, len(r))
	for i, spans := range r.Spans(sh) {
		for _, s := range spans {
			if s.IsCommand {
				s.Text = mark + s.Text + mark
			}
			steps[i] += s.Text
		}
	}
	return strings.Join(steps, " ")
}

// Words splits the rendered remedy where a line may break. That is never within a command, because a part of a command
// could reach another cluster.
func (r Remedy) Words(sh Shell) (words []string) {
	for _, spans := range r.Spans(sh) {
		words = append(words, "")
		for _, s := range spans {
			pieces := []string{s.Text}
			if !s.IsCommand {
				pieces = strings.Split(s.Text, " ")
			}
			words[len(words)-1] += pieces[0]
			words = append(words, pieces[1:]...)
		}
	}
	return words
}

// String renders the remedy for a reader whose shell is unknown, as that of a log is.
func (r Remedy) String() string { return r.Render(Shell{}, `"`) }

// Error is an error with a remedy, which the program that prints the error must render and append.
type Error struct {
	error
	Remedy Remedy
}

// Attach adds a remedy to an error. The parts are those of New.
func Attach(err error, parts ...any) error { return &Error{err, New(parts...)} }

// Unwrap returns the error without its remedy.
func (e *Error) Unwrap() error { return e.error }
