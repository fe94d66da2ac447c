// Package system tests the packages that "make package" builds, as an administrator uses them. It needs root.
//
// "make ci SUITE=packages/scripts" runs the tests that boot no host. They inspect the contents of the packages, and install
// them in an overlay of this machine's root directory. There they check what the maintainer scripts do, and
// interrupt them at every command (scripts_test.go).
//
// "make ci SUITE=hosts/system" runs the other tests, with the flag -hosts. They install the packages on a Debian system that
// systemd has booted in a systemd-nspawn container (container_test.go), and check the output of systemctl,
// journalctl and the client. debootstrap builds the containers' root file system once, and it is cached in
// test/.cache/system.
//
// "make ci SUITE=hosts/engines" runs the container image under Docker, Podman and Kubernetes on such hosts (engines_test.go).
package system
