package config

import (
	"slices"

	"kvd/internal/config/etcdconfig"
)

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
