package member

import "kvd/internal/base/etcdversion"

// Program describes the server that a member runs.
type Program struct {
	Version string // the etcd version that it reports
	Kvd     bool   // false for etcd, and for kvd up to 1.4, which does not identify itself
}

// Held reports whether v is a cluster version that only an operator raises; see etcdversion.Held.
func (v Version) Held() bool { return etcdversion.Held(v.String()) }
