// Package etcdversion holds the rules about older etcd versions that both members and kvctl need,
// and describes the RPC that raises the cluster version.
package etcdversion

import (
	"errors"
	"fmt"
)

// Held reports whether kvd keeps a cluster version, such as 3.5 or 3.5.0, until an operator raises
// it, so that the members can return to the etcd that they ran before. Older versions are not held,
// because etcd 3.4 cannot read kvd's log entries, and 3.0 means that the cluster is still starting.
func Held(version string) bool {
	var minor int
	_, err := fmt.Sscanf(version, "3.%d", &minor)
	return err == nil && (minor == 5 || minor == 6)
}

// SkipsTxnPermissionChecks reports whether a server of the given etcd version applies transactions
// that kvd and later etcd versions reject for lack of permission. An example is a put with prev_kv
// by a user who may not read the key. It returns false if the version is invalid.
func SkipsTxnPermissionChecks(version string) bool {
	var minor, patch int
	_, err := fmt.Sscanf(version, "3.%d.%d", &minor, &patch)
	return err == nil && (minor < 5 || minor == 5 && patch < 30 || minor == 6 && patch < 11)
}

// RaiseMethod is the RPC that raises a held cluster version. Its request is a BoolValue, which is
// true for a dry run. Its response is a BytesValue that contains a Change as JSON.
const RaiseMethod = "/kvd.Cluster/RaiseVersion"

// Change is the cluster version, as major.minor, before and after it is raised. The two are equal
// if the version had already been raised.
type Change struct {
	From string `json:"from"`
	To   string `json:"to"`
}

// ErrCannotRaise means that the state of the cluster does not allow a higher version.
var ErrCannotRaise = errors.New("cannot raise the cluster version")
