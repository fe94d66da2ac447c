//go:build ignore

// Command exchange gives two paths each other's name in one step, which neither mv
// nor ln of Debian 12 can do. packaging/repository runs it by the name of this file;
// "go install ./..." leaves it out.
package main

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

func main() {
	if len(os.Args) != 3 {
		fmt.Fprintln(os.Stderr, "usage: exchange PATH PATH")
		os.Exit(2)
	}
	if err := unix.Renameat2(unix.AT_FDCWD, os.Args[1], unix.AT_FDCWD, os.Args[2], unix.RENAME_EXCHANGE); err != nil {
		fmt.Fprintf(os.Stderr, "exchange %s and %s: %v\n", os.Args[1], os.Args[2], err)
		os.Exit(1)
	}
}
