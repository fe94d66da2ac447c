// Package neighbours runs an ordinary client beside others that take all they can, on a
// member with two processors and 512 MiB. It wants the machine to itself: "make neighbours".
package neighbours
