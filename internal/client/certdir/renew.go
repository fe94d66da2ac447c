package certdir

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"slices"
	"strings"
	"time"

	"kvd/internal/base/atomicfile"
	"kvd/internal/base/pemfile"
	"kvd/internal/pki/clientcert"
	"kvd/internal/transport/localhost"
)

const (
	maxResponseBytes = 1 << 20
	// maxAttempts limits the endpoints that one renewal tries, because each response can name more.
	maxAttempts = 32
)

const remedyReissue = `issue a new certificate on a signer with "kvctl client-certificate --renewable", and copy its directory`

// Result describes the certificate that a directory has after Renew.
type Result struct {
	User string
	clientcert.Period
	Renewed bool
}

// renewal is one run of Renew.
type renewal struct {
	*Dir
	// root confines all file access, because the directory belongs to the application's account, which is less privileged
	// than this process.
	root    *os.Root
	timeout time.Duration // of each request
	keyPEM  []byte
	current tls.Certificate
	trusted *x509.CertPool
}

// Renew replaces the certificate in a directory if its renewal is due, and updates the endpoints in any case. It
// never changes the key or the trust bundle. The timeout applies to each request.
func Renew(ctx context.Context, path string, timeout time.Duration) (Result, error) {
	root, err := os.OpenRoot(path)
	if err != nil {
		if target, notLink := os.Readlink(path); notLink == nil {
			err = fmt.Errorf("%w; it is a link to %s, which is missing or hidden by the service's sandbox", err, target)
		}
		return Result{}, err
	}
	defer root.Close()
	dir, err := open(path, root.FS())
	if err != nil {
		return Result{}, err
	}
	r := &renewal{Dir: dir, root: root, timeout: timeout, trusted: x509.NewCertPool()}
	if err := r.load(); err != nil {
		return Result{}, fmt.Errorf("%s: %w", path, err)
	}
	before := r.current.Leaf
	if err := r.run(ctx); err != nil {
		return Result{}, fmt.Errorf("renew %s, which expires at %s:\n%w", r.Cert(), before.NotAfter.Local().Format(time.DateTime), err)
	}
	return Result{User: r.User, Period: clientcert.PeriodOf(r.current.Leaf), Renewed: r.current.Leaf != before}, nil
}

func (r *renewal) load() (err error) {
	caPEM, caErr := readPEM(r.root.FS(), caFile)
	certPEM, certErr := readPEM(r.root.FS(), r.User+".crt")
	r.keyPEM, err = readPEM(r.root.FS(), r.User+".key")
	if err := errors.Join(caErr, certErr, err); err != nil {
		return err
	}
	r.current, err = tls.X509KeyPair(certPEM, r.keyPEM)
	switch cert := r.current.Leaf; {
	case err != nil:
		return fmt.Errorf("load %s.crt and %[1]s.key: %w", r.User, err)
	case !r.trusted.AppendCertsFromPEM(caPEM):
		return fmt.Errorf("%s: %w", caFile, pemfile.ErrNoCertificate)
	case !clientcert.IsRenewable(cert):
		return fmt.Errorf("%s.crt is not renewable; %s", r.User, remedyReissue)
	case time.Now().After(cert.NotAfter):
		return fmt.Errorf("%s.crt expired at %s; %s", r.User, cert.NotAfter.Local().Format(time.DateTime), remedyReissue)
	}
	return r.checkReplaceable()
}

// checkReplaceable returns an error if a new certificate could not be saved. It precedes every request, because a signer
// that has issued a successor no longer reports the renewal as overdue.
func (r *renewal) checkReplaceable() error {
	if info, err := r.root.Lstat(r.User + ".crt"); err == nil && !info.Mode().IsRegular() {
		return fmt.Errorf("%s.crt is a symbolic link, whose replacement would not keep its owner and mode; make it a regular file", r.User)
	}
	const trial = "write-test"
	if err := atomicfile.WriteIn(r.root, trial, r.current.Leaf.Raw, atomicfile.Options{}); err != nil {
		return fmt.Errorf("the directory is not writable: %w", err)
	}
	return r.root.RemoveAll(trial) // A concurrent run may have removed it.
}

// run asks the endpoints, and the members that they name, until a signer accepts the request.
func (r *renewal) run(ctx context.Context) error {
	var failures []error
	var wasReferred bool
	queue := slices.Clone(r.Endpoints)
	for i := 0; i < min(len(queue), maxAttempts); i++ {
		endpoint := queue[i]
		response, err := r.request(ctx, endpoint, r.current)
		if err != nil {
			failures = append(failures, fmt.Errorf("  %s: %w", endpoint, err))
			continue
		}
		if err := r.updateEndpoints(endpoint, response.Endpoints); err != nil {
			return err
		}
		if response.Signer {
			err = r.install(ctx, endpoint, response.Certificate)
			if !errors.Is(err, errNotYetValid) {
				return err
			}
		} else {
			wasReferred = true
			err = errors.New("the member is not a signer")
		}
		failures = append(failures, fmt.Errorf("  %s: %w", endpoint, err))
		queue = append(queue, slices.DeleteFunc(response.Endpoints, func(e string) bool { return slices.Contains(queue, e) })...)
	}
	err := errors.Join(failures...)
	if errors.Is(err, errDenied) {
		return fmt.Errorf("%w\n%s", err, remedyReissue)
	}
	// A load balancer need not reach a signer every time.
	if isDue := !time.Now().Before(clientcert.PeriodOf(r.current.Leaf).DueAt()); wasReferred && !isDue {
		return nil
	}
	return fmt.Errorf("%w\ncheck the file %q, and run \"sudo kvctl doctor\" on a member's host", err, endpointsFile)
}

var (
	errDenied      = errors.New("denied")
	errNotYetValid = errors.New("the new certificate is not valid")
)

// request sends a renewal request on a new connection.
func (r *renewal) request(ctx context.Context, endpoint string, cert tls.Certificate) (*clientcert.RenewalResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, r.timeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodPost, endpoint+clientcert.RenewalPath, nil)
	if err != nil {
		return nil, err
	}
	transport := &http.Transport{
		TLSClientConfig:   &tls.Config{RootCAs: r.trusted, Certificates: []tls.Certificate{cert}},
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
			return localhost.Dial(ctx, new(net.Dialer), network, address)
		},
	}
	reply, err := transport.RoundTrip(request)
	if isCertificateError(err) {
		return nil, fmt.Errorf("%w: %w (the key may be revoked, or the CA replaced)", errDenied, err)
	}
	if err != nil {
		return nil, err
	}
	defer reply.Body.Close()
	body, err := io.ReadAll(io.LimitReader(reply.Body, maxResponseBytes))
	switch text := strings.TrimSpace(string(body)); {
	case err != nil:
		return nil, err
	case reply.StatusCode == http.StatusNotFound:
		return nil, errors.New("the server does not renew certificates; it is a proxy or etcd")
	case reply.StatusCode == http.StatusForbidden:
		return nil, fmt.Errorf("%w: %.200s", errDenied, text)
	case reply.StatusCode != http.StatusOK:
		return nil, fmt.Errorf("%s: %.200s", reply.Status, text)
	}
	response := new(clientcert.RenewalResponse)
	return response, json.Unmarshal(body, response)
}

// isCertificateError reports whether the server has sent a TLS alert, or has a certificate from an unknown CA.
func isCertificateError(err error) bool {
	_, isUntrusted := errors.AsType[x509.UnknownAuthorityError](err)
	failed, ok := errors.AsType[*net.OpError](err) // crypto/tls does not export the type of a received alert.
	return isUntrusted || ok && failed.Op == "remote error"
}

// updateEndpoints saves the members' URLs if the file has led directly to one of them. It thus leaves the address of
// a load balancer or a DNS alias alone.
func (r *renewal) updateEndpoints(used string, members []string) error {
	isDirect := slices.Contains(r.Endpoints, used) && slices.Contains(members, used)
	if !isDirect || slices.Equal(r.Endpoints, members) {
		return nil
	}
	r.Endpoints = slices.Clone(members)
	return atomicfile.WriteIn(r.root, endpointsFile, formatEndpoints(members), atomicfile.Options{Mode: 0o644})
}

// install replaces the certificate file once the new certificate is known to work. It does nothing if there is none.
func (r *renewal) install(ctx context.Context, endpoint, certPEM string) error {
	if certPEM == "" {
		return nil
	}
	renewed, err := tls.X509KeyPair([]byte(certPEM), r.keyPEM)
	if err == nil {
		// The signer would accept the certificate, because it judges by the clock that has dated it.
		if from := renewed.Leaf.NotBefore; time.Now().Before(from) {
			return fmt.Errorf("%w until %s; check the clocks of that member and of this host (timedatectl)",
				errNotYetValid, from.Local().Format(time.DateTime))
		}
		_, err = r.request(ctx, endpoint, renewed)
	}
	if err != nil {
		return fmt.Errorf("test the new certificate from %s: %w", endpoint, err)
	}
	// The marker comes first, so that a crash cannot lose the reload.
	if err := atomicfile.WriteIn(r.root, reloadMarker, nil, atomicfile.Options{}); err != nil {
		return err
	}
	r.current = renewed
	return atomicfile.WriteIn(r.root, r.User+".crt", []byte(certPEM), atomicfile.Options{})
}
