//go:build ci

// Command compare reads the output of "go test -json" for the tests of an earlier release, and fails
// unless exactly the listed tests have failed. test/previous/run calls it.
package main

import (
	"flag"
	"fmt"
	"os"

	"kvd/internal/testkit/gotest"
)

func main() {
	list := flag.String("list", "", "the file that lists the differences")
	release := flag.String("release", "", "the release whose tests ran")
	suite := flag.String("suite", "", "commands or system")
	packages := flag.Int("packages", 0, "the number of packages that ran")
	flag.Parse()

	listed, err := gotest.ReadDifferences(*list, *release, *suite)
	if err == nil {
		err = gotest.Compare(os.Stdin, *packages, listed, os.Stdout)
	}
	if err != nil {
		fmt.Fprintf(os.Stderr, "\nThe results of the tests of %s do not match %s:\n%v\n", *release, *list, err)
		os.Exit(1)
	}
}
