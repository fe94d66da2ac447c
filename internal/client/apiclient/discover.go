package apiclient

import (
	"strings"

	"go.etcd.io/etcd/client/pkg/v3/srv"
)

// Discover returns the client endpoints in a domain's SRV records. name is the optional suffix of
// the service name. Unless insecure is set, endpoints without TLS are left out and returned as the
// second result.
func Discover(domain, name string, insecure bool) (found, ignored []string, err error) {
	records, err := srv.GetClient("etcd-client", domain, name)
	if err != nil {
		return nil, nil, err
	}
	for _, e := range records.Endpoints {
		if strings.Contains(e, "://.:") { // the target "." means that the service is not available (RFC 2782)
			continue
		}
		if !insecure && strings.HasPrefix(e, "http://") {
			ignored = append(ignored, e)
			continue
		}
		found = append(found, e)
	}
	return found, ignored, nil
}
