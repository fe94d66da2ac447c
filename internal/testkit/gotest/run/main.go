//go:build ci

// Command run takes the place of "go test" in CI and in "make test"; see package gotest. The build
// tag keeps "go install ./..." from installing it.
package main

import (
	"fmt"
	"os"

	"kvd/internal/testkit/gotest"
)

func main() {
	if err := gotest.Run(os.Args[1:], os.Stdout); err != nil {
		fmt.Fprintln(os.Stderr, "gotest:", err)
		os.Exit(1)
	}
}
