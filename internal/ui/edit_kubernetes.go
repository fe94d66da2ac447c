package ui

import (
	"bytes"
	"encoding/json"
	"net/http"
	"strings"

	"kvd/internal/client/browse"
)

// kubernetesPrefix is the default prefix of the API server's keys. The API server fails to list a
// resource if it finds a value there that is not one of its objects, so the web UI rejects even new
// keys.
const kubernetesPrefix = "/registry/"

// kubernetesCompactionKey is the key through which the API servers coordinate compactions.
const kubernetesCompactionKey = "compact_rev_key"

// checkNotKubernetes returns an error if a key or its value belongs to Kubernetes.
func checkNotKubernetes(key string, value []byte) error {
	if !strings.HasPrefix(key, kubernetesPrefix) && key != kubernetesCompactionKey && !isKubernetesObject(value) {
		return nil
	}
	return &userError{
		status:  http.StatusForbidden,
		Problem: browse.Escape(key) + " belongs to Kubernetes, whose objects are read-only here. Change them with kubectl.",
	}
}

// isKubernetesObject reports whether a value is in one of the API server's storage formats:
// protobuf, encrypted, CBOR or JSON. JSON counts only if it has a UID, which tells it apart from a
// manifest that an application has stored.
func isKubernetesObject(value []byte) bool {
	const selfDescribedCBOR = "\xd9\xd9\xf7"
	switch {
	case bytes.HasPrefix(value, []byte("k8s\x00")), bytes.HasPrefix(value, []byte("k8s:enc:")):
		return true
	case !bytes.Contains(value, []byte("apiVersion")):
		return false
	case bytes.HasPrefix(value, []byte(selfDescribedCBOR)):
		return true
	}
	var object struct {
		APIVersion, Kind string
		Metadata         struct{ UID string }
	}
	return json.Unmarshal(value, &object) == nil && object.APIVersion != "" && object.Kind != "" && object.Metadata.UID != ""
}
