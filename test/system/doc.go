// Package system tests the packages of "make package" as an administrator meets them. It needs root.
//
// "make test-packages" runs the tests that boot nothing. They look at what the packages hold,
// and install them in a copy of this machine's root that takes all writes for itself: there they see
// what the maintainer scripts do and call, and cut them short at every command (scripts_test.go).
//
// "make test-system" runs the others, by -hosts. They install the packages into a Debian that a real
// systemd has booted, in a container of systemd-nspawn (container_test.go), and assert on what
// systemctl, journalctl and the client print. The tree that the containers share is made once by
// debootstrap, and kept in test/.cache/system.
package system
