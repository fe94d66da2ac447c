package cli

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"kvd/internal/base/shell"
)

// unknownCommand returns an error if args name an unknown subcommand of a group, as in "snapshot
// svae". cobra would print the group's help and report success, so a script would continue without
// a snapshot.
func unknownCommand(root *cobra.Command, args []string) (group *cobra.Command, err error) {
	group, rest, err := root.Find(args)
	if err != nil || group == root || group.Runnable() {
		return nil, nil // Leave these cases to cobra.
	}
	group.FParseErrWhitelist.UnknownFlags = true // They may belong to the unknown subcommand.
	err = group.ParseFlags(rest)
	group.FParseErrWhitelist.UnknownFlags = false
	if err != nil || group.Flags().NArg() == 0 || group.Flags().Arg(0) == "help" {
		return nil, nil
	}
	word := group.Flags().Arg(0)
	text := fmt.Sprintf("unknown command %q for %q", word, group.CommandPath())
	group.SuggestionsMinimumDistance = 2 // the distance that cobra uses for top-level commands
	if near := group.SuggestionsFor(word); len(near) > 0 {
		text += "; did you mean " + strings.Join(near, " or ") + "?"
	}
	return group, errors.New(text)
}

// misplacedFlag returns an error if a boolean flag directly precedes the command that it belongs
// to, as in "--prefix get a". cobra would parse the command as the flag's value, and the next word
// as the command.
func misplacedFlag(root *cobra.Command, args []string) (cmd *cobra.Command, err error) {
	var flags []string
	var early string
	for cmd = root; len(args) > 0 && cmd.HasSubCommands(); args = args[1:] {
		arg := args[0]
		if sub := subcommand(cmd, arg); sub != nil {
			cmd = sub
			continue
		}
		if !strings.HasPrefix(arg, "-") || len(args) == 1 {
			return nil, nil
		}
		flags = append(flags, arg)
		switch f := lookupFlag(cmd, arg); {
		case strings.Contains(arg, "="), f != nil && !takesValue(f, arg):
		case f == nil && subcommand(cmd, args[1]) != nil:
			early = arg
		default:
			args = args[1:]
			flags = append(flags, args[0])
		}
	}
	if f := lookupFlag(cmd, early); f == nil || takesValue(f, early) {
		return nil, nil
	}
	return cmd, &Error{
		Code: ExitError, Err: fmt.Errorf("%s is a flag of %q, and must come after the command", early, cmd.CommandPath()),
		Hint: cmd.CommandPath() + " " + shell.Quote(slices.Concat(flags, args)...),
	}
}

func subcommand(cmd *cobra.Command, name string) *cobra.Command {
	for _, sub := range cmd.Commands() {
		if sub.Name() == name {
			return sub
		}
	}
	return nil
}

// lookupFlag returns the flag of cmd that a word of the command line names, or nil.
func lookupFlag(cmd *cobra.Command, word string) *pflag.Flag {
	word, _, _ = strings.Cut(word, "=")
	for _, flags := range []*pflag.FlagSet{cmd.LocalFlags(), cmd.InheritedFlags()} {
		var f *pflag.Flag
		if name, long := strings.CutPrefix(word, "--"); long {
			f = flags.Lookup(name)
		} else if len(word) > 1 && word[0] == '-' {
			f = flags.ShorthandLookup(word[1:2])
		}
		if f != nil {
			return f
		}
	}
	return nil
}

// takesValue reports whether the flag f, written as word, takes the next argument as its value.
func takesValue(f *pflag.Flag, word string) bool {
	attached := strings.Contains(word, "=") || !strings.HasPrefix(word, "--") && len(word) > 2 // as in -wjson
	return f.NoOptDefVal == "" && !attached
}

// flagHint suggests a corrected command line when args contain an unknown flag. It returns "" if it
// has no suggestion.
func flagHint(cmd *cobra.Command, args []string) string {
	if !cmd.HasParent() && (slices.Contains(args, "--version") || slices.Contains(args, "-v")) {
		return cmd.Name() + " version"
	}
	var before, after []string // the arguments before and after the missing "--"
	for i := 0; i < len(args); i++ {
		switch arg, f := args[i], lookupFlag(cmd, args[i]); {
		case arg == "--":
			after = append(after, args[i+1:]...)
			i = len(args)
		case f == nil && len(arg) > 2 && arg[0] == '-' && lookupFlag(cmd, "-"+arg) != nil:
			corrected := slices.Concat(args[:i], []string{"-" + arg}, args[i+1:])
			return "that flag needs two dashes: " + cmd.Root().Name() + " " + shell.Quote(corrected...)
		case f != nil && takesValue(f, arg) && i+1 < len(args):
			before = append(before, arg, args[i+1])
			i++
		case f == nil && (len(after) > 0 || looksLikeValue(arg)):
			after = append(after, arg)
		default:
			before = append(before, arg)
		}
	}
	if names, _ := Parameters(cmd); len(names) == 0 || len(after) == 0 || !looksLikeValue(after[0]) {
		return ""
	}
	corrected := slices.Concat(before, []string{"--"}, after)
	return "an argument that begins with a dash must come after --: " + cmd.Root().Name() + " " + shell.Quote(corrected...)
}

// looksLikeValue reports whether word begins with a dash but cannot be a flag, such as -5 or the
// first line of a PEM file.
func looksLikeValue(word string) bool {
	return strings.HasPrefix(word, "---") || len(word) > 1 && word[0] == '-' && (unicode.IsDigit(rune(word[1])) || word[1] == '.')
}
