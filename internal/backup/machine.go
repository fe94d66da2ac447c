package backup

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"net"
	"net/url"
	"os"

	"kvd/internal/localhost"
	"kvd/internal/member"
)

// hostIDOf names the machine of a cluster whose only member is at localhost: that of another machine has the
// same ID, as it is made of the address. "": the cluster is another one, or the machine has no name, as in
// most containers.
func hostIDOf(all []member.Member) string {
	if len(all) != 1 {
		return ""
	}
	for _, text := range all[0].PeerURLs {
		u, err := url.Parse(text)
		if err != nil || !localhost.Is(u.Hostname()) && !net.ParseIP(u.Hostname()).IsLoopback() {
			return ""
		}
	}
	id, err := os.ReadFile("/etc/machine-id")
	if id = bytes.TrimSpace(id); err != nil || len(id) == 0 {
		return ""
	}
	sum := sha256.Sum256(append([]byte("kvd backup "), id...)) // the ID itself is not for others
	return hex.EncodeToString(sum[:8])
}
