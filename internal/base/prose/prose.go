// Package prose formats text for display: plurals, word wrapping and sizes. It also computes edit
// distances for spelling suggestions.
package prose

import (
	"fmt"
	"strings"

	"github.com/dustin/go-humanize"
)

// Plural formats a count with a noun that has a regular plural: "1 key", "2 keys".
func Plural(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}

// Wrap breaks text at spaces into lines of at most width bytes. A longer word gets its own line.
func Wrap(text string, width int) []string { return Fill(strings.Fields(text), width) }

// Fill is like Wrap, for text that is already split. It does not break a word that contains spaces.
func Fill(words []string, width int) (lines []string) {
	for _, word := range words {
		if last := len(lines) - 1; last >= 0 && len(lines[last])+1+len(word) <= width {
			lines[last] += " " + word
		} else {
			lines = append(lines, word)
		}
	}
	return lines
}

// Distance returns the number of insertions, deletions, substitutions and transpositions of
// adjacent characters that turn a into b. It ignores case, and treats "-" and "_" as equal.
func Distance(a, b string) int {
	a = strings.ToLower(strings.ReplaceAll(a, "_", "-"))
	b = strings.ToLower(strings.ReplaceAll(b, "_", "-"))
	before := []int(nil)
	last := make([]int, len(b)+1)
	for j := range last {
		last[j] = j
	}
	for i := range len(a) {
		row := make([]int, len(b)+1)
		row[0] = i + 1
		for j := range len(b) {
			cost := 1
			if a[i] == b[j] {
				cost = 0
			}
			row[j+1] = min(last[j+1]+1, row[j]+1, last[j]+cost)
			if i > 0 && j > 0 && a[i] == b[j-1] && a[i-1] == b[j] {
				row[j+1] = min(row[j+1], before[j-1]+1)
			}
		}
		before, last = last, row
	}
	return last[len(b)]
}

// Bytes formats a size in the decimal units that etcdctl uses: "20 kB", "1.5 MB".
func Bytes(bytes int64) string { return humanize.Bytes(uint64(max(bytes, 0))) }
