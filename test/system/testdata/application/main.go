// Command application writes a key five times a second, with the tutorial's client settings, and logs each failure.
// It runs in its certificate directory.
package main

import (
	"context"
	"log"
	"os"
	"strings"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func main() {
	files := transport.TLSInfo{TrustedCAFile: "ca.crt", CertFile: "app.crt", KeyFile: "app.key"}
	tlsConfig, err := files.ClientConfig()
	if err != nil {
		log.Fatal(err)
	}
	endpoints, err := os.ReadFile("endpoints")
	if err != nil {
		log.Fatal(err)
	}
	client, err := clientv3.New(clientv3.Config{
		Endpoints: strings.Fields(string(endpoints)), TLS: tlsConfig,
		DialKeepAliveTime: 10 * time.Second, DialKeepAliveTimeout: 5 * time.Second,
	})
	if err != nil {
		log.Fatal(err)
	}
	for range time.Tick(200 * time.Millisecond) {
		ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
		if _, err := client.Put(ctx, "app/key", "value"); err != nil {
			log.Print("FAILED: ", err)
		}
		cancel()
	}
}
