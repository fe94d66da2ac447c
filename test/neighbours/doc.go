// Package neighbours runs an ordinary client beside noisy neighbors, on a member with two CPUs and 512 MiB.
// Run it with "make ci SUITE=load/neighbors". LONG=1 adds a comparison of the latency with etcd's, which needs an idle machine.
package neighbours
