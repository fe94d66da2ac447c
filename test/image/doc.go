// Package image tests the container image under runc, configured as kubeadm and etcd-operator
// configure etcd's. The tests need root, and KVD_TEST_IMAGE must name the archive that "make image"
// writes. "make ci SUITE=packages/image" runs them.
package image
