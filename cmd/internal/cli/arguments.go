package cli

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/internal/base/shell"
	"kvd/internal/base/userpath"
)

// Parameters returns the positional arguments in a command's synopsis, such as <key> and
// [range_end], and whether any number of further arguments may follow. Deriving them from the
// synopsis ensures that a command accepts no more arguments than its help shows.
func Parameters(cmd *cobra.Command) (names []string, variadic bool) {
	words := synopsisWords(cmd.Use)
	for i := 1; i < len(words); i++ {
		switch word := words[i]; {
		case strings.Contains(word, "..."):
			return names, true
		case word == "[options]", word == "[flags]", strings.HasPrefix(word, "[-"), word[0] == '(':
		case word[0] == '-':
			if i+1 < len(words) && !strings.ContainsAny(words[i+1][:1], "-[") {
				i++ // Skip the flag's value.
			}
		default:
			names = append(names, word)
		}
	}
	return names, false
}

// synopsisWords splits a synopsis at spaces that are outside of brackets.
func synopsisWords(synopsis string) []string {
	depth := 0
	return strings.FieldsFunc(synopsis, func(r rune) bool {
		switch r {
		case '<', '[', '{', '(':
			depth++
		case '>', ']', '}', ')':
			depth--
		}
		return r == ' ' && depth == 0
	})
}

// CheckArguments returns an error if there are more arguments than the synopsis of cmd allows.
func CheckArguments(cmd *cobra.Command, args []string) error {
	names, variadic := Parameters(cmd)
	if variadic || len(args) <= len(names) {
		return nil
	}
	takes := "no arguments"
	if len(names) > 0 {
		takes = "only " + strings.Join(names, " ")
	}
	extra := args[len(names)]
	e := &Error{Code: ExitBadArgs, Err: fmt.Errorf("%s takes %s, and would ignore %q", cmd.CommandPath(), takes, extra)}
	switch {
	case extra == "true" || extra == "false":
		e.Hint = "a boolean flag takes its value as --flag=" + extra
	case len(names) == 0 && strings.Contains(extra, ":") && cmd.Flags().Lookup("endpoints") != nil:
		e.Hint = "specify members with a flag: " + cmd.CommandPath() + " " + shell.Quote("--endpoints="+strings.Join(args, ","))
	}
	return e
}

// IsPathFlag reports whether a flag takes a file or directory, judging by the last word of its
// name.
func IsPathFlag(f *pflag.Flag) bool {
	last := f.Name[strings.LastIndex(f.Name, "-")+1:]
	return f.Value.Type() != "bool" &&
		slices.Contains([]string{"file", "dir", "cert", "cacert", "key", "output", "export", "context"}, last)
}

// CheckPaths returns an error if a path among the flags and arguments of cmd begins with a ~ or a
// variable that the shell did not expand.
func CheckPaths(cmd *cobra.Command, args []string, getenv func(string) string) (err error) {
	check := func(what string, paths ...string) {
		for _, path := range paths {
			if u := userpath.Check(path, getenv); u != nil && !u.Exists && err == nil {
				err = Failf(ExitBadArgs, "%s: %w", what, u)
			}
		}
	}
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		if !IsPathFlag(f) {
			return
		}
		if list, ok := f.Value.(pflag.SliceValue); ok {
			check("--"+f.Name, list.GetSlice()...)
		} else {
			check("--"+f.Name, f.Value.String())
		}
	})
	names, _ := Parameters(cmd)
	for i, name := range names[:min(len(names), len(args))] {
		if strings.Contains(name, "<file") {
			check(cmd.CommandPath(), args[i])
		}
	}
	return err
}

// NonEmpty returns the value of a string flag that rejects the empty string, so that an unset shell
// variable does not select the flag's default.
func NonEmpty(value *string) pflag.Value { return (*nonEmpty)(value) }

type nonEmpty string

func (v *nonEmpty) String() string { return string(*v) }
func (*nonEmpty) Type() string     { return "string" }

func (v *nonEmpty) Set(text string) error {
	if text == "" {
		return errors.New("the value is empty; check for an unset shell variable, or omit the flag")
	}
	*v = nonEmpty(text)
	return nil
}
