// Package robust injects failures into kvd (kill -9 under load, a power cut, a full disk, corrupt files, a
// second process) and checks the guarantees afterward: no acknowledged write is lost, no other write is
// partly applied, and data that cannot be served is rejected with an explanation.
//
// The cluster tests use real processes, on loopback or each in its own network namespace. The processes are
// killed, paused, partitioned, replaced and left behind while clients write, read, watch and hold leases. A
// load (load_test.go) runs against a cluster (cluster_test.go). What its clients, observers and lease holders
// saw forms a history, which checker_test.go checks by revision order, by replay, and with porcupine, which
// knows about revisions only through the model. checker_cases_test.go shows that each check can fail.
//
// The files mixed_*_test.go run clusters in which some members are etcd, and migrate clusters from etcd and
// back. Members must agree on every revision, no acknowledged write may be lost, and watchers must get every
// change once.
//
// The files matrix_*_test.go are the fault matrix: slow and hung disks, bad networks, a starved CPU, restarts
// and pairs of faults, under kvd, etcd and the previous kvd. matrix_test.go says how to run it.
//
// The package contains only tests. KVD_CRASH_ROUNDS sets the number of kills in the crash test,
// KVD_CRASH_SEED repeats its choices, and KVD_TEST_KVD names the binary under test. KVD_ROBUST_ROUNDS repeats
// each fault of a cluster, KVD_ROBUST_SEED repeats the choices (but not the kernel's timing), and
// KVD_ROBUST_SOAK sets the duration of each soak test. A history that fails a check is saved in the module's
// .cache/robust, with porcupine's visualization.
package robust
