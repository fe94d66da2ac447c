// Package txnsyntax parses the line syntax that "kvctl txn" and "kvctl watch -i" read from standard
// input. The syntax and the error texts are etcdctl's.
package txnsyntax

import (
	"fmt"
	"strconv"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// QuotingError is returned for a comparison that does not have the form ("key") operator "value".
type QuotingError struct{ error }

// ParseCompare parses a comparison such as mod("key") > "7".
func ParseCompare(line string) (cmp clientv3.Cmp, err error) {
	target, rest, ok := strings.Cut(line, "(")
	if !ok {
		return cmp, fmt.Errorf("malformed comparison: %s", line)
	}
	var key, operator, value string
	// The error message shows the fields that Sscanf filled in, so only Sscanf reproduces etcdctl's
	// text.
	if n, err := fmt.Sscanf(rest, "%q) %s %q", &key, &operator, &value); n != 3 {
		return cmp, QuotingError{fmt.Errorf("malformed comparison: %s; got %s(%q) %s %q", line, target, key, operator, value)}
	} else if err != nil {
		return cmp, fmt.Errorf("malformed comparison: %s (%w)", line, err)
	}
	switch operator {
	case "=", "!=", ">", "<":
	default: // the client library would panic, as it does in etcdctl
		return cmp, fmt.Errorf("malformed comparison: %s (unknown operator %s; use <, =, != or >)", line, operator)
	}
	number := func(base int) int64 {
		var n int64
		n, err = strconv.ParseInt(value, base, 64)
		return n
	}
	switch target {
	case "ver", "version":
		cmp = clientv3.Compare(clientv3.Version(key), operator, number(10))
	case "c", "create":
		cmp = clientv3.Compare(clientv3.CreateRevision(key), operator, number(10))
	case "m", "mod":
		cmp = clientv3.Compare(clientv3.ModRevision(key), operator, number(10))
	case "val", "value":
		cmp = clientv3.Compare(clientv3.Value(key), operator, value)
	case "lease":
		cmp = clientv3.Compare(clientv3.LeaseValue(key), operator, number(16))
	default:
		return cmp, fmt.Errorf("malformed comparison: %s (unknown target %s)", line, target)
	}
	if err != nil {
		return cmp, fmt.Errorf("invalid txn compare request: %s", line)
	}
	return cmp, nil
}
