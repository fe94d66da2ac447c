// This file makes the previous release's tests of cmd/kvd run the current binary.

package main

import (
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
)

const currentBinary = "@BINARY@"

// kvd would read the variables that are meant for other packages as options.
func init() {
	for _, variable := range os.Environ() {
		if name, _, _ := strings.Cut(variable, "="); strings.HasPrefix(name, "KVD_TEST_") {
			os.Unsetenv(name)
		}
	}
}

// build copies kvd into a directory from which any user can run it.
var build = sync.OnceValues(func() (string, error) {
	program := filepath.Join(home, "kvd")
	if err := exec.Command("install", currentBinary, program).Run(); err != nil {
		return "", err
	}
	return program, os.Chmod(home, 0o755)
})

func run(args []string, out, errs io.Writer) int {
	// A pipe would hide that the writer fails.
	if _, err := out.Write(nil); err != nil {
		full, err := os.OpenFile("/dev/full", os.O_WRONLY, 0)
		if err != nil {
			panic(err)
		}
		defer full.Close()
		out = full
	}
	cmd := exec.Command(currentBinary, args...)
	cmd.Stdout, cmd.Stderr = out, errs
	if err := cmd.Run(); cmd.ProcessState == nil {
		panic(err)
	}
	return cmd.ProcessState.ExitCode()
}
