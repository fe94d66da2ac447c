// Package compat holds kvd against etcd 3.7.5: the same requests are sent to
// both, and every answer must be the same. It also runs etcd's own clients and
// tools against kvd, and passes data directories from one to the other.
// The tests in documented_*.go assert both sides of the intentional differences.
//
// It holds tests only. KVD_COMPAT_SEED, KVD_COMPAT_OPS and KVD_COMPAT_TARGET
// (see TestEveryAnswerMatchesEtcd) replay a difference that was found.
package compat
