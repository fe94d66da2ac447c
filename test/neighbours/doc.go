// Package neighbours runs an ordinary client beside noisy neighbors, on a member with two CPUs and 512 MiB.
// It needs an idle machine; run it with "make neighbours".
package neighbours
