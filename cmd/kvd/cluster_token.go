package main

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"kvd/internal/authority"
)

const (
	// tokenVariable has the token of "kvd cluster join". It is not an option of the daemon.
	tokenVariable = "KVD_JOIN_TOKEN"
	// tokenTextBytes is how much of a file is searched for a token.
	tokenTextBytes = 64 << 10
)

// readToken reads the token from the argument, from standard input if that is "-", from a file, or else
// from the environment.
func readToken(args []string, file string, in io.Reader) (authority.Token, error) {
	switch {
	case len(args) > 1:
		return authority.Token{}, fmt.Errorf("%d arguments were given; want the token alone", len(args))
	case len(args) == 1 && file != "":
		return authority.Token{}, errors.New("--token-file: a token is given as an argument, too; choose one")
	case len(args) == 1 && args[0] == "-":
		return findToken(in, "standard input")
	case len(args) == 1:
		return authority.ParseToken(args[0])
	case file != "":
		f, err := os.Open(file)
		if err != nil {
			return authority.Token{}, fmt.Errorf("--token-file: %w", err)
		}
		defer f.Close()
		return findToken(f, file)
	case os.Getenv(tokenVariable) != "":
		return findToken(strings.NewReader(os.Getenv(tokenVariable)), tokenVariable)
	}
	return authority.Token{}, fmt.Errorf(`a token is needed: give it as the argument, on standard input ("-"), by --token-file or in %s; "kvctl cluster invite" prints one`, tokenVariable)
}

// findToken returns the first token in a text, which may be all that the command printed that made it.
func findToken(text io.Reader, from string) (authority.Token, error) {
	words := bufio.NewScanner(io.LimitReader(text, tokenTextBytes))
	words.Split(bufio.ScanWords)
	for words.Scan() {
		if strings.HasPrefix(words.Text(), "kvd1-") {
			return authority.ParseToken(words.Text())
		}
	}
	return authority.Token{}, errors.Join(fmt.Errorf(`%s has no token; "kvctl cluster invite" prints one`, from), words.Err())
}
