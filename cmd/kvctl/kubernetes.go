package main

import (
	"strings"

	"kvd/internal/pki/adminclient"
)

// kubernetes is the value of --for that selects kube-apiserver.
const kubernetes = "kubernetes"

// kubernetesFlags returns the flags for kube-apiserver, followed by the setting that the members
// need. Compaction requires the root role, so kube-apiserver cannot compact, and auto-compaction is
// off by default.
func kubernetesFlags(f *adminclient.ClientFiles, endpoints []string) string {
	return flagLines("--etcd-servers="+strings.Join(endpoints, ","), "--etcd-cafile="+f.CA, "--etcd-certfile="+f.Cert,
		"--etcd-keyfile="+f.Key, "--etcd-compaction-interval=0") +
		"\nThese flags disable compaction by kube-apiserver. Enable auto-compaction in the kvd.toml of\n" +
		"every member, or the database will grow until it reaches its quota:\n\n  auto-compaction-retention = \"5m\"\n"
}
