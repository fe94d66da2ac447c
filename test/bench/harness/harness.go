// Package harness holds what the benchmarks share: the resource usage of processes, statistics, certificates and
// command lines.
package harness

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"time"
)

// ProxyArgs returns the command line of a proxy that listens at addr. All addresses are host:port.
func ProxyArgs(isEtcd bool, addr, dataDir string, members ...string) []string {
	if isEtcd {
		return []string{"grpc-proxy", "start", "--endpoints=" + strings.Join(members, ","), "--listen-addr=" + addr, "--advertise-client-url="}
	}
	return []string{
		"--proxy=on", "--data-dir=" + dataDir,
		"--proxy-endpoints=http://" + strings.Join(members, ",http://"), "--listen-client-urls=http://" + addr,
	}
}

// Download stores what a URL answers in a file.
func Download(url, name string) error {
	client := http.Client{Timeout: 2 * time.Minute}
	resp, err := client.Get(url)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if resp.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", url, resp.Status)
	}
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return err
	}
	return os.WriteFile(name, body, 0o644)
}
