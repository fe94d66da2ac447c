package pki

import (
	"context"
	"crypto"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"encoding/json"
	"errors"
	"net/http"
	"time"

	"kvd/internal/base/parallel"
	"kvd/internal/state/member"
)

// Remote sends HTTP requests to the peer ports of other members. A request fails if another member
// has the recipient's address, unless the recipient's ID is 0.
type Remote interface {
	// Certificates reads a member's certificates with a GET, or replaces them with a PUT if body is
	// not nil, and returns the response body. It returns errors.ErrUnsupported if the member does
	// not serve that path.
	Certificates(ctx context.Context, to member.Member, body []byte) ([]byte, error)
	// PostCA sends a POST to an endpoint that HandlePeer registered. It reports errors as
	// Certificates does.
	PostCA(ctx context.Context, to member.Member, endpoint string, body []byte) ([]byte, error)
}

// Fleet reads and replaces the certificates of all members, including the local one.
type Fleet struct {
	Members    func(ctx context.Context) ([]member.Member, error)
	EverMember func(member.ID) bool // reports whether an ID belongs to a current or removed member
	Self       member.ID
	Host       *Host // the local host
	Remote     Remote
	// ServedCertificate returns the certificate that a member presents on its peer port.
	ServedCertificate func(ctx context.Context, urls []string) (*x509.Certificate, error)
	// Sources is SourceAddresses, except in tests.
	Sources func(ctx context.Context, urls []string) []string
	// Move changes a member's peer URLs.
	Move func(ctx context.Context, id member.ID, urls []string) error
}

func (f *Fleet) read(ctx context.Context, m member.Member) (*Certificates, error) {
	if m.ID == f.Self {
		return f.Host.loaded(ctx)
	}
	text, err := f.Remote.Certificates(ctx, m, nil)
	if err != nil {
		return nil, err
	}
	c := &Certificates{}
	return c, json.Unmarshal(text, c)
}

func (f *Fleet) write(ctx context.Context, m member.Member, k *keys, c *Certificates) error {
	if m.ID == f.Self {
		return f.Host.replace(ctx, c)
	}
	msg, err := k.signMessage(c)
	if err != nil {
		return err
	}
	body, err := json.Marshal(msg)
	if err != nil {
		return err
	}
	_, err = f.Remote.Certificates(ctx, m, body)
	return err
}

// maxMessageBytes limits the size of a message between members. It is enough for about 50,000
// records of client certificates.
const maxMessageBytes = 8 << 20

// HandlePeer registers a JSON endpoint on the peer port, which other members call with CallPeer.
// The endpoint requires a client certificate.
func HandlePeer[Q any](mux *http.ServeMux, endpoint string, handle func(*http.Request, Q) (any, error)) {
	mux.HandleFunc("POST /kvd/authority/"+endpoint, func(w http.ResponseWriter, r *http.Request) {
		if r.TLS == nil || len(r.TLS.PeerCertificates) == 0 {
			http.Error(w, "this endpoint requires a member certificate", http.StatusBadRequest)
			return
		}
		var request Q
		var result any
		err := json.NewDecoder(http.MaxBytesReader(w, r.Body, maxMessageBytes)).Decode(&request)
		if err == nil {
			result, err = handle(r, request)
		}
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadRequest)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		json.NewEncoder(w).Encode(result) //nolint:errcheck // the caller has gone
	})
}

// CallPeer sends a JSON request to an endpoint that another member registered with HandlePeer, and
// decodes the response.
func CallPeer[A any](ctx context.Context, remote Remote, to member.Member, endpoint string, request any) (response A, err error) {
	text, err := json.Marshal(request)
	if err != nil {
		return response, err
	}
	if text, err = remote.PostCA(ctx, to, endpoint, text); err != nil {
		return response, err
	}
	err = json.Unmarshal(text, &response)
	return response, err
}

// askEach calls ask concurrently for all members, and returns the results in their order.
func askEach[A any](
	ctx context.Context, all []member.Member, timeout time.Duration, ask func(context.Context, member.Member) (A, error),
) ([]A, []error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	responses := make([]A, len(all))
	errs := make([]error, len(all))
	parallel.Each(all, func(i int, m member.Member) { responses[i], errs[i] = ask(ctx, m) })
	return responses, errs
}

// signedMessage carries new Certificates or a keyUpdate to a member. The signatures prove that the
// sender has the key of a members CA.
type signedMessage struct {
	Content    []byte   `json:"certificates"` // the payload, in JSON
	Signatures [][]byte `json:"signatures"`   // one for each members CA whose key the sender has
}

func (k *keys) signMessage(content any) (*signedMessage, error) {
	text, err := json.Marshal(content)
	if err != nil {
		return nil, err
	}
	msg := &signedMessage{Content: text}
	sum := sha256.Sum256(text)
	for _, ca := range k.members {
		if ca.external {
			continue
		}
		signature, err := ca.key.Sign(rand.Reader, sum[:], crypto.SHA256)
		if err != nil {
			return nil, err
		}
		msg.Signatures = append(msg.Signatures, signature)
	}
	return msg, nil
}

// verify returns an error unless a CA in the given trust bundle signed the message.
func (m *signedMessage) verify(trusted []byte) error {
	all, err := parseCertificates(trusted)
	if err != nil {
		return err
	}
	for _, cert := range all {
		for _, signature := range m.Signatures {
			if cert.CheckSignature(x509.ECDSAWithSHA256, m.Content, signature) == nil {
				return nil
			}
		}
	}
	return errors.New("the certificates do not come from a CA that this member trusts")
}
