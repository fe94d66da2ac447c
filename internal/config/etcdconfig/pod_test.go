package etcdconfig_test

import (
	"fmt"
	"strings"
	"testing"

	"kvd/internal/config"
	"kvd/internal/testkit"
)

// manifest is what kubeadm 1.37 writes to /etc/kubernetes/manifests/etcd.yaml.
const manifest = `apiVersion: v1
kind: Pod
metadata:
  annotations:
    kubeadm.kubernetes.io/etcd.advertise-client-urls: https://10.0.0.1:2379
  labels:
    component: etcd
    tier: control-plane
  name: etcd
  namespace: kube-system
spec:
  containers:
  - command:
    - etcd
    - --advertise-client-urls=https://10.0.0.1:2379
    - --cert-file=/etc/kubernetes/pki/etcd/server.crt
    - --client-cert-auth=true
    - --data-dir=/var/lib/etcd
    - --feature-gates=InitialCorruptCheck=true
    - --initial-advertise-peer-urls=https://10.0.0.1:2380
    - --initial-cluster=one=https://10.0.0.1:2380
    - --key-file=/etc/kubernetes/pki/etcd/server.key
    - --listen-client-urls=https://127.0.0.1:2379,https://10.0.0.1:2379
    - --listen-metrics-urls=http://127.0.0.1:2381
    - --listen-peer-urls=https://10.0.0.1:2380
    - --name=one
    - --peer-cert-file=/etc/kubernetes/pki/etcd/peer.crt
    - --peer-client-cert-auth=true
    - --peer-key-file=/etc/kubernetes/pki/etcd/peer.key
    - --peer-trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    - --snapshot-count=10000
    - --trusted-ca-file=/etc/kubernetes/pki/etcd/ca.crt
    - --watch-progress-notify-interval=5s
    env:
    - name: ETCD_MAX_WALS
      value: "3"
    - name: HOME
      value: /root
    image: etcd:3.7.0-0
    name: etcd
    volumeMounts:
    - mountPath: /var/lib/etcd
      name: etcd-data
    - mountPath: /etc/kubernetes/pki/etcd
      name: etcd-certs
  hostNetwork: true
  volumes:
  - hostPath:
      path: /etc/kubernetes/pki/etcd
      type: DirectoryOrCreate
    name: etcd-certs
  - hostPath:
      path: /var/lib/etcd
      type: DirectoryOrCreate
    name: etcd-data
status: {}
`

func TestImportReadsPodManifest(t *testing.T) {
	imported := testkit.Value(config.ImportFile("etcd.yaml", files{"etcd.yaml": manifest}.read))(t)
	got := optionsOf(t, imported)
	for name, want := range map[string]string{
		"name": "one", "data-dir": "/var/lib/etcd", "client-cert-auth": "true", "listen-client-urls": "[https://127.0.0.1:2379 https://10.0.0.1:2379]",
		"peer-key-file": "/etc/kubernetes/pki/etcd/peer.key", "watch-progress-notify-interval": "5s", "max-wals": "3",
	} {
		if fmt.Sprint(got[name]) != want {
			t.Errorf("%s = %v, want %s", name, got[name], want)
		}
	}
	if len(got) != 20 || len(imported.Lost) > 0 || len(imported.Errors) > 0 {
		t.Errorf("%d options, lost %q, errors %v", len(got), imported.Lost, imported.Errors)
	}
	if want := "Set by etcd.yaml:16 --cert-file"; !strings.Contains(imported.Text, want) {
		t.Errorf("no %q in\n%s", want, imported.Text)
	}
}

func TestImportRejectsPodSettingsThatDifferOnHost(t *testing.T) {
	for _, c := range []struct{ old, new, want string }{
		{"    - etcd\n", "    - /bin/sh\n", "no container has etcd as its command"},
		{"--name=one", "--name=$(NODE)", `etcd.yaml:26: Kubernetes substitutes a variable in "--name=$(NODE)"`},
		{`value: "3"`, "valueFrom: {fieldRef: {fieldPath: metadata.name}}", "(ETCD_MAX_WALS): Kubernetes takes its value from elsewhere"},
		{"      path: /var/lib/etcd\n", "      path: /data\n", "etcd.yaml:18: /var/lib/etcd is /data outside of the container"},
		{"hostPath:\n      path: /var/lib/etcd\n      type: DirectoryOrCreate", "emptyDir: {}", "is no directory of the host outside"},
		{"    - --name=one\n", "    - gateway\n", `"gateway" is not a flag`},
	} {
		text := strings.Replace(manifest, c.old, c.new, 1)
		if text == manifest {
			t.Fatalf("%q is not in the manifest", c.old)
		}
		if _, err := config.ImportFile("etcd.yaml", files{"etcd.yaml": text}.read); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: %v\nwant %s", c.new, err, c.want)
		}
	}
}
