// Command kubecache serves one ConfigMap through the storage layer and the watch cache of k8s.io/apiserver, so that
// test/bench can measure the consistent GETs of Kubernetes 1.38. Each request to /object is one such GET, and /metrics
// has the library's metrics, which count the GETs that the cache has served.
//
// It is a module of its own, because that library needs a newer Go than kvd does.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"net/http"
	"os"
	"path"
	"strings"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer/protobuf"
	"k8s.io/apiserver/pkg/registry/generic/registry"
	"k8s.io/apiserver/pkg/storage"
	cachermetrics "k8s.io/apiserver/pkg/storage/cacher/metrics"
	"k8s.io/apiserver/pkg/storage/storagebackend"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/component-base/metrics/legacyregistry"
)

const (
	// storePrefix keeps the object apart from those of a kube-apiserver on the same cluster.
	storePrefix    = "/kubecache"
	resourcePrefix = "/configmaps/"
	objectName     = "quiet"
	objectKey      = resourcePrefix + objectName
)

func main() {
	servers := flag.String("etcd-servers", "", "the members' client `URLs`, with commas")
	listen := flag.String("listen", "", "the `address` on which to serve HTTP")
	version := flag.Bool("version", false, "print the name and exit")
	flag.Parse()
	if *version {
		fmt.Println("kubecache")
		return
	}
	if *servers == "" || *listen == "" {
		flag.Usage()
		os.Exit(2)
	}
	if err := serve(strings.Split(*servers, ","), *listen); err != nil {
		fmt.Fprintln(os.Stderr, "kubecache:", err)
		os.Exit(1)
	}
}

// serve creates the object and serves it. It returns only with an error.
func serve(servers []string, listen string) error {
	cachermetrics.Register()
	cache, destroy, err := newCache(servers)
	if err != nil {
		return fmt.Errorf("start the cache: %w", err)
	}
	defer destroy()
	object := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Name: objectName}}
	if err := cache.Create(context.Background(), objectKey, object, nil, 0); err != nil && !storage.IsExist(err) {
		return fmt.Errorf("create %s: %w", objectKey, err)
	}
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", legacyregistry.Handler())
	mux.HandleFunc("GET /object", func(w http.ResponseWriter, r *http.Request) {
		var got corev1.ConfigMap
		// A GET without a resource version is consistent.
		if err := cache.Get(r.Context(), objectKey, storage.GetOptions{}, &got); err != nil {
			http.Error(w, err.Error(), http.StatusInternalServerError)
			return
		}
		_ = json.NewEncoder(w).Encode(&got) // The client notices a truncated response.
	})
	return http.ListenAndServe(listen, mux)
}

// newCache returns the storage that kube-apiserver builds for a resource, with the default feature gates.
func newCache(servers []string) (cache storage.Interface, destroy func(), err error) {
	serializer := protobuf.NewSerializer(scheme.Scheme, scheme.Scheme)
	codec := scheme.Codecs.CodecForVersions(serializer, serializer, corev1.SchemeGroupVersion, corev1.SchemeGroupVersion)
	config := storagebackend.NewDefaultConfig(storePrefix, codec)
	config.Transport.ServerList = servers
	config.CompactionInterval = 0
	return registry.StorageWithCacher()(
		config.ForResource(corev1.Resource("configmaps")), resourcePrefix,
		func(object runtime.Object) (string, error) { return storage.NoNamespaceKeyFunc(resourcePrefix, object) },
		func(key string) (name, namespace string, err error) { return path.Base(key), "", nil },
		func() runtime.Object { return &corev1.ConfigMap{} },
		func() runtime.Object { return &corev1.ConfigMapList{} },
		storage.DefaultClusterScopedAttr, nil, nil)
}
