package main

import (
	"context"
	"crypto/rand"
	"crypto/rsa"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// kubeAPIServer is a process of kube-apiserver, with an administrator's client.
type kubeAPIServer struct {
	*process
	client http.Client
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
	s.client.Transport = &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}} //nolint:gosec // on loopback
	if s.process, err = program.newProcess(apiServerName, filepath.Join(cs.dir, apiServerName)); err != nil {
		return nil, err
	}
	if err := s.writeCredentials(); err != nil {
		return nil, err
	}
	if err := s.launch(false); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	_, err = s.await(ctx, 500*time.Millisecond, func(ctx context.Context) error {
		return errors.Join(s.call(ctx, http.MethodGet, "/readyz", ""), s.call(ctx, http.MethodGet, "/api/v1/namespaces/default", ""))
	})
	if err != nil {
		s.Kill()
		return nil, err
	}
	return s, nil
}

// kubeAPIServerArgs returns the command line, whose paths are relative to the directory of p.
func kubeAPIServerArgs(p *process, cs *clusterStage) []string {
	var endpoints []string
	for _, member := range cs.cluster.members {
		endpoints = append(endpoints, member.ClientURL)
	}
	host, port, _ := strings.Cut(p.addr, ":")
	return []string{
		"--etcd-servers=" + strings.Join(endpoints, ","), "--etcd-compaction-interval=" + cs.options.compaction.String(),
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

// call sends a request with a JSON body, and returns an error unless it succeeds.
func (s *kubeAPIServer) call(ctx context.Context, method, path, body string) error {
	request, err := http.NewRequestWithContext(ctx, method, "https://"+s.addr+path, strings.NewReader(body))
	if err != nil {
		return err
	}
	request.Header.Set("Authorization", "Bearer "+s.token)
	request.Header.Set("Content-Type", "application/json")
	if method == http.MethodPatch {
		request.Header.Set("Content-Type", "application/merge-patch+json")
	}
	response, err := s.client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode >= http.StatusMultipleChoices {
		err = fmt.Errorf("%s %s: %s: %.200s", method, path, response.Status, text)
	}
	return err
}
