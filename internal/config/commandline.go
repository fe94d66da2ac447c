package config

import (
	"slices"

	"kvd/internal/config/etcdconfig"
)

// ShownCommandLine returns a command line as it may be shown: without the values of the
// options that Explain hides, too. The program's name comes first.
func ShownCommandLine(line []string) []string {
	shown := slices.Clone(line)
	for i := 1; i < len(shown); i++ {
		name, text, given, _ := etcdconfig.SplitFlag(shown[i])
		o := optionNamed(name)
		switch {
		case o == nil || !o.is(secret):
		case given:
			shown[i] = shown[i][:len(shown[i])-len(text)] + o.shown(text)
		case i+1 < len(shown): // the value is the next word
			i++
			shown[i] = o.shown(shown[i])
		}
	}
	return shown
}
