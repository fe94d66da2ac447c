package main

import (
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// kubeAPIServer is a process of kube-apiserver or kubecache, with an administrator's client.
type kubeAPIServer struct {
	*process
	client http.Client
	url    string
	token  string
}

// startKubeAPIServer starts kube-apiserver on the stage's cluster, and waits until it accepts objects.
func startKubeAPIServer(ctx context.Context, cs *clusterStage) (*kubeAPIServer, error) {
	program, err := newSubject("kube-apiserver", cs.options.apiServer)
	if err != nil {
		return nil, err
	}
	program.commandLine = func(p *process, _ bool) []string { return kubeAPIServerArgs(p, cs) }
	s := &kubeAPIServer{token: rand.Text()}
	s.client.Transport = &http.Transport{
		TLSClientConfig:     &tls.Config{InsecureSkipVerify: true}, // on loopback
		MaxIdleConnsPerHost: 1000,                                  // Concurrent callers must not repeat their handshakes.
	}
	if s.process, err = program.newProcess(apiServerName, filepath.Join(cs.dir, apiServerName)); err != nil {
		return nil, err
	}
	if err := s.writeCredentials(); err != nil {
		return nil, err
	}
	s.url = "https://" + s.addr
	return s, s.start(ctx, func(ctx context.Context) error {
		return errors.Join(s.call(ctx, http.MethodGet, "/readyz", ""), s.call(ctx, http.MethodGet, "/api/v1/namespaces/default", ""))
	})
}

// start executes the process and waits until ready succeeds. Otherwise it kills the process.
func (s *kubeAPIServer) start(ctx context.Context, ready func(context.Context) error) error {
	if err := s.launch(false); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	_, err := s.await(ctx, 500*time.Millisecond, ready)
	if err != nil {
		s.Kill()
	}
	return err
}

func etcdServersFlag(c *cluster) string {
	var endpoints []string
	for _, member := range c.members {
		endpoints = append(endpoints, member.ClientURL)
	}
	return "--etcd-servers=" + strings.Join(endpoints, ",")
}

// kubeAPIServerArgs returns the command line, whose paths are relative to the directory of p.
func kubeAPIServerArgs(p *process, cs *clusterStage) []string {
	host, port, _ := strings.Cut(p.addr, ":")
	return []string{
		etcdServersFlag(cs.cluster), "--etcd-compaction-interval=" + cs.options.compaction.String(),
		"--bind-address=" + host, "--advertise-address=" + host, "--secure-port=" + port, "--cert-dir=certs",
		"--endpoint-reconciler-type=none", "--service-cluster-ip-range=10.96.0.0/16",
		"--service-account-issuer=bench", "--service-account-key-file=key", "--service-account-signing-key-file=key",
		"--token-auth-file=tokens", "--authorization-mode=AlwaysAllow",
	}
}

func (s *kubeAPIServer) writeCredentials() error {
	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		return err
	}
	encoded := pem.EncodeToMemory(&pem.Block{Type: "RSA PRIVATE KEY", Bytes: x509.MarshalPKCS1PrivateKey(key)})
	return errors.Join(os.WriteFile(filepath.Join(s.dir, "key"), encoded, 0o600),
		os.WriteFile(filepath.Join(s.dir, "tokens"), []byte(s.token+",admin,1,system:masters\n"), 0o600))
}
