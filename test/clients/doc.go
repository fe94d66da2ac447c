// Package clients checks that gRPC libraries do no worse against restarting members of kvd than
// against those of etcd or of kvd's previous release.
package clients
