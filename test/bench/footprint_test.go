package main

import "testing"

func TestDeviceWritesAreReadInBytes(t *testing.T) {
	if got, err := parseDeviceWrites("   1   2   3   4   5   6   7   8   0  10  11\n"); got != 7*512 || err != nil {
		t.Errorf("got %d, %v", got, err)
	}
	if _, err := parseDeviceWrites("1 2 3"); err == nil {
		t.Error("a short line was accepted")
	}
}
