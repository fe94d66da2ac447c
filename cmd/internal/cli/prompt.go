package cli

import "strings"

// IsYes reports whether the reply to a [y/N] prompt is a confirmation.
func IsYes(reply string) bool {
	reply = strings.ToLower(strings.TrimSpace(reply))
	return reply == "y" || reply == "yes"
}
