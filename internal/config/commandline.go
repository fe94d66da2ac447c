package config

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"kvd/internal/config/etcdconfig"
)

// commandLine is a parsed command line.
type commandLine struct {
	help        bool
	assignments []assignment
}

type assignment struct {
	option   *option
	text     string
	at       location
	describe func(error) string
}

// last returns the value from the last occurrence of a flag.
func (c commandLine) last(name string) (string, bool) {
	for _, a := range slices.Backward(c.assignments) {
		if a.option.name == name {
			return a.text, true
		}
	}
	return "", false
}

// parseArgs parses flags as etcd does: --f v or --f=v, with one or two dashes. Boolean flags must
// be written --f or --f=v. Parsing continues after an error so that all errors are reported.
func (l *loader) parseArgs(args []string) commandLine {
	var line commandLine
	for len(args) > 0 {
		arg := args[0]
		args = args[1:]
		if arg == "--" {
			for _, rest := range args {
				l.rejectArgument(rest)
			}
			return line
		}
		if arg == "grpc-proxy" {
			l.errs = append(l.errs,
				atCommandLine().newError("", "kvd has no command grpc-proxy", "to run a proxy, use --proxy=on"))
			if len(args) > 0 && args[0] == "start" {
				args = args[1:]
			}
			continue
		}
		name, text, given, ok := etcdconfig.SplitFlag(arg)
		if !ok {
			l.rejectArgument(arg)
			continue
		}
		if name == "help" || name == "h" {
			line.help = true
			return line
		}
		if gate := etcdconfig.GateOf(name); gate != "" {
			line.assignments = append(line.assignments, l.experimentalGate(atFlag(name), name, gate, text, given))
			continue
		}
		o := cmp.Or(l.names[name], l.experimentalOption(name))
		switch {
		case slices.Contains(legacyFlags(), name):
			l.config.warn("--%s is obsolete and has no effect", name)
			continue
		case o == nil:
			l.errs = append(l.errs, atFlag(name).newError("", "flag provided but not defined: -"+name,
				suggest(name, l.known)))
			if !given && len(args) > 0 && !strings.HasPrefix(args[0], "-") {
				args = args[1:] // skip what is probably its value
			}
			continue
		}
		isBool := o.isBoolean()
		if !given && isBool {
			text, given = "true", true
		}
		if !given {
			if len(args) == 0 {
				l.errs = append(l.errs, atFlag(name).newError(name, "flag needs an argument: -"+name, "want "+o.want()))
				return line
			}
			text, args = args[0], args[1:]
		}
		line.assignments = append(line.assignments, assignment{o, text, atFlag(name), func(err error) string {
			if isBool {
				return fmt.Sprintf("invalid boolean value %q for -%s: %v", text, name, err)
			}
			return fmt.Sprintf("invalid value %q for flag -%s: %v", o.redact(text), name, err)
		}})
	}
	return line
}

// rejectArgument reports an argument that is neither a flag nor a flag's value.
func (l *loader) rejectArgument(arg string) {
	from := atCommandLine()
	if strings.HasPrefix(arg, "-") && arg != "-" {
		l.errs = append(l.errs, from.newError("", "bad flag syntax: "+arg, ""))
		return
	}
	hint := "commands such as 'check' come before all flags, and 'kvd --help' lists them"
	if arg == "true" || arg == "false" {
		hint = "a boolean flag takes its value as --flag=" + arg
	}
	l.errs = append(l.errs, from.newError("", fmt.Sprintf("%q is not a valid flag", arg), hint))
}

// experimentalOption returns the option that has replaced an --experimental-… flag of etcd 3.5 or 3.6, and
// warns about the old name. It returns nil if there is no such option.
func (l *loader) experimentalOption(flag string) *option {
	name, ok := strings.CutPrefix(flag, "experimental-")
	o := l.names[name]
	if !ok || o == nil || o.is(secret) { // RedactCommandLine would not redact a secret under this name
		return nil
	}
	l.config.warn("--%s is deprecated; use --%s", flag, name)
	return o
}

// experimentalGate translates a boolean experimental flag to the feature gate that has replaced it,
// and warns of the old name.
func (l *loader) experimentalGate(from location, flag, gate, text string, given bool) assignment {
	if !given {
		text = "true"
	}
	l.config.warn("--%s is deprecated; use --feature-gates=%s=%s", flag, gate, text)
	return assignment{l.names["feature-gates"], gate + "=" + text, from, func(error) string {
		return fmt.Sprintf("invalid boolean value %q for -%s", text, flag)
	}}
}

// redact returns text, or a placeholder if the option is secret.
func (o *option) redact(text string) string {
	if o.is(secret) && text != "" {
		return "(hidden)"
	}
	return text
}

// RedactCommandLine returns a copy of a command line with the values of secret options redacted. The
// first element of line is the program name.
func RedactCommandLine(line []string) []string {
	redacted := slices.Clone(line)
	for i := 1; i < len(redacted); i++ {
		name, text, given, _ := etcdconfig.SplitFlag(redacted[i])
		o := optionNamed(name)
		switch {
		case o == nil || !o.is(secret):
		case given:
			redacted[i] = redacted[i][:len(redacted[i])-len(text)] + o.redact(text)
		case i+1 < len(redacted): // the value is the next word
			i++
			redacted[i] = o.redact(redacted[i])
		}
	}
	return redacted
}
