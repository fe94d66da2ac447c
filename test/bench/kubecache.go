package main

import (
	"context"
	"errors"
	"net/http"
	"path/filepath"
)

// kubeCacheObject is the path at which kubecache serves its object.
const kubeCacheObject = "/object"

// startKubeCache starts tools/kubecache, which stands in for kube-apiserver 1.38, and waits until its cache serves GETs.
func startKubeCache(ctx context.Context, cs *clusterStage) (*kubeAPIServer, error) {
	const name = "kubecache"
	program, err := newSubject(name, cs.options.kubeCache)
	if err != nil {
		return nil, err
	}
	program.commandLine = func(p *process, _ bool) []string { return []string{etcdServersFlag(cs.cluster), "--listen=" + p.addr} }
	p, err := program.newProcess(name, filepath.Join(cs.dir, name))
	if err != nil {
		return nil, err
	}
	s := &kubeAPIServer{process: p, url: "http://" + p.addr}
	return s, s.start(ctx, func(ctx context.Context) error {
		if err := s.call(ctx, http.MethodGet, kubeCacheObject, ""); err != nil {
			return err
		}
		served, err := s.readsFromCache(ctx)
		if err == nil && served == 0 {
			return errors.New("its GETs bypass the cache")
		}
		return err
	})
}
