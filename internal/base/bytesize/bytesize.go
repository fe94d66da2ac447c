// Package bytesize parses the sizes that users write.
package bytesize

import (
	"math"
	"strconv"
	"strings"
	"unicode"
)

// Parse returns the number of bytes in a decimal integer, or in a number with a unit, such as "1.5GiB".
// It rejects a comma, which is a decimal point to some users and a thousands separator to others.
// The error is or wraps strconv.ErrSyntax or strconv.ErrRange.
func Parse(s string) (int64, error) {
	digits := strings.TrimRightFunc(s, unicode.IsLetter)
	if digits == s {
		return strconv.ParseInt(s, 10, 64)
	}
	unit := map[string]float64{
		"KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30, "TiB": 1 << 40,
		"KB": 1e3, "kB": 1e3, "MB": 1e6, "GB": 1e9, "TB": 1e12, "B": 1,
	}[s[len(digits):]]
	n, err := strconv.ParseFloat(strings.TrimSpace(digits), 64)
	if err != nil || unit == 0 || math.IsNaN(n) {
		return 0, strconv.ErrSyntax
	}
	n *= unit
	if math.Abs(n) >= math.MaxInt64 {
		return 0, strconv.ErrRange
	}
	return int64(n), nil
}
