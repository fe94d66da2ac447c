package keys

import (
	"bufio"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"unicode/utf16"
	"unicode/utf8"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"kvd/internal/client/browse"
)

// The first line of an export names its format and version.
const (
	formatName    = "kvd-export"
	formatVersion = 1
)

// Export writes the keys with a prefix at a revision, or at the latest revision if that is 0. Only a
// complete export ends with a trailer, so Load rejects the output of one that failed. It returns the
// number of keys.
func (c Cluster) Export(ctx context.Context, to io.Writer, prefix string, revision int64) (keys int, _ error) {
	if revision == 0 {
		now, err := c.get(ctx, browse.Prefix(prefix).From)
		if err != nil {
			return 0, err
		}
		revision = now.Header.GetRevision()
	}
	out := bufio.NewWriterSize(to, 64<<10)
	line := fmt.Appendf(nil, `{"format":%q,"version":%d,"revision":%d,`, formatName, formatVersion, revision)
	line = append(appendField(line, "prefix", []byte(prefix)), "}\n"...)
	_, failure := out.Write(line)
	ttls := map[int64]int64{}
	_, err := c.Scan(ctx, browse.Query{Interval: browse.Prefix(prefix), Revision: revision}, func(kv *mvccpb.KeyValue) bool {
		line = appendField(append(line[:0], '{'), "key", kv.Key)
		line = appendField(append(line, ','), "value", kv.Value)
		if kv.Lease != 0 {
			if _, known := ttls[kv.Lease]; !known {
				ttls[kv.Lease], failure = c.exportedTTL(ctx, kv.Lease)
			}
			line = fmt.Appendf(line, `,"lease":"%016x","ttl":%d`, uint64(kv.Lease), ttls[kv.Lease])
		}
		if failure == nil {
			line = append(line, "}\n"...)
			_, failure = out.Write(line)
		}
		keys++
		return failure == nil
	})
	if err != nil || failure != nil {
		return 0, errors.Join(err, failure)
	}
	fmt.Fprintf(out, `{"end":true,"keys":%d}`+"\n", keys) // Flush returns any error.
	return keys, out.Flush()
}

// exportedTTL returns the remaining seconds of a lease. It returns at least 1 for a lease that
// exists, because 0 means that the lease has expired.
func (c Cluster) exportedTTL(ctx context.Context, lease int64) (int64, error) {
	ttl, err := c.TimeToLive(ctx, lease)
	if ttl < 0 {
		return 0, err
	}
	return max(ttl, 1), err
}

// appendField appends data as a JSON field. Data that is not text is encoded in base64, and the
// field's name gets the suffix "_base64". It writes only printable ASCII, which is safe on a
// terminal and survives a shell that converts encodings.
func appendField(line []byte, name string, data []byte) []byte {
	line = append(append(line, '"'), name...)
	if !browse.IsText(data) {
		return append(base64.StdEncoding.AppendEncode(append(line, `_base64":"`...), data), '"')
	}
	line = append(line, `":"`...)
	for _, r := range string(data) {
		switch {
		case r == '"' || r == '\\':
			line = append(line, '\\', byte(r))
		case r == '\n':
			line = append(line, `\n`...)
		case r >= ' ' && r < utf8.RuneSelf:
			line = append(line, byte(r))
		default:
			for _, unit := range utf16.AppendRune(nil, r) {
				line = fmt.Appendf(line, `\u%04x`, unit)
			}
		}
	}
	return append(line, '"')
}
