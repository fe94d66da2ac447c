package main

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"
)

// kubeObject is the part of a Kubernetes object that the workloads read.
type kubeObject struct {
	Metadata struct {
		Name            string
		ResourceVersion int64 `json:",string"`
	}
}

// create creates an empty object with a new name in the collection at path.
func (s *kubeAPIServer) create(ctx context.Context, path string) (object kubeObject, err error) {
	err = s.decode(ctx, http.MethodPost, path, `{"metadata":{"generateName":"bench-"}}`, &object)
	return object, err
}

func (s *kubeAPIServer) renewLease(ctx context.Context, name string) error {
	return s.call(ctx, http.MethodPatch, leasesPath+"/"+name, fmt.Sprintf(`{"spec":{"holderIdentity":"%d"}}`, time.Now().UnixNano()))
}

// readsFromCache returns how many consistent reads the watch caches have served without falling back to the members.
func (s *kubeAPIServer) readsFromCache(ctx context.Context) (sum int64, err error) {
	text, err := s.fetch(ctx, http.MethodGet, "/metrics", "")
	if err != nil {
		return 0, err
	}
	for sample := range strings.Lines(string(text)) {
		labels, found := strings.CutPrefix(sample, "apiserver_watch_cache_consistent_read_total{")
		if !found || !strings.Contains(labels, `fallback="false"`) || !strings.Contains(labels, `success="true"`) {
			continue
		}
		_, value, _ := strings.Cut(labels, "} ")
		count, err := strconv.ParseFloat(strings.TrimSpace(value), 64)
		if err != nil {
			return 0, fmt.Errorf("parse the metric %q: %w", sample, err)
		}
		sum += int64(count)
	}
	return sum, nil
}

// call is fetch without the response.
func (s *kubeAPIServer) call(ctx context.Context, method, path, body string) error {
	_, err := s.fetch(ctx, method, path, body)
	return err
}

// decode is fetch for a response in JSON.
func (s *kubeAPIServer) decode(ctx context.Context, method, path, body string, response any) error {
	text, err := s.fetch(ctx, method, path, body)
	if err != nil {
		return err
	}
	return json.Unmarshal(text, response)
}

// fetch sends a request with a JSON body. It returns the response's body, or an error unless the request succeeds.
func (s *kubeAPIServer) fetch(ctx context.Context, method, path, body string) ([]byte, error) {
	request, err := http.NewRequestWithContext(ctx, method, s.url+path, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Authorization", "Bearer "+s.token)
	request.Header.Set("Content-Type", "application/json")
	if method == http.MethodPatch {
		request.Header.Set("Content-Type", "application/merge-patch+json")
	}
	response, err := s.client.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	text, err := io.ReadAll(response.Body)
	if err == nil && response.StatusCode >= http.StatusMultipleChoices {
		err = fmt.Errorf("%s %s: %s: %.200s", method, path, response.Status, text)
	}
	return text, err
}
