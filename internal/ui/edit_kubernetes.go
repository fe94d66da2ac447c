package ui

import (
	"bytes"
	"encoding/json"
	"net/http"
	"strings"

	"kvd/internal/browse"
)

// kubernetesPrefix is the default prefix of the API server's keys. A foreign value there makes the
// API server fail to list a resource, so even new keys are rejected.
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

// isKubernetesObject reports whether a value is in one of the API server's storage formats: protobuf,
// encrypted, CBOR or JSON. A manifest that an application stores as JSON differs in having no UID.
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
