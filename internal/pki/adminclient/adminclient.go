// Package adminclient is the client of the CA's admin API, which package admin serves on a member's local socket.
// It also generates private keys and writes the issued certificates to files.
//
// The package declares its own copies of the API's JSON types and does not import package pki, so that kvctl does
// not link the server's storage and Raft code.
package adminclient

import (
	"encoding/json"
	"net/http"
	"net/url"
	"time"

	"kvd/internal/pki/parentca"
)

// StatusNotSigner is the response of a member that does not have the CA keys. Its body names the members that do.
const StatusNotSigner = http.StatusConflict

// Client calls the admin API of one member.
type Client struct {
	// Call sends a JSON request to a path below /kvd/cluster and decodes the response.
	Call func(method, path string, request, response any) error
}

// Entry describes one certificate in a listing.
type Entry struct {
	Of       string    `json:"of"`     // the subject: a member, a user or a CA
	For      string    `json:"for"`    // the certificate's purpose
	NotAfter time.Time `json:"ends"`   // zero if unknown; Note gives the reason
	Note     string    `json:"note"`   // a remark or a recommended action
	Serial   string    `json:"serial"` // set only for client certificates
}

// CheckSigner returns an error unless the member can issue certificates.
func (c Client) CheckSigner() error {
	return c.Call(http.MethodGet, parentca.Endpoint, nil, new(json.RawMessage))
}

// List returns all certificates that the member knows of.
func (c Client) List() (all []Entry, err error) {
	err = c.Call(http.MethodGet, "/certificates", nil, &all)
	return all, err
}

// Revocation describes a revoked certificate.
type Revocation struct {
	Entry
	Pending []string `json:"pending"` // the members that may still accept it
}

// Revoke revokes all client certificates of the given user, or the certificate with the given
// serial number. It returns the revoked certificates once all members have confirmed, or after at most wait.
func (c Client) Revoke(userOrSerial string, wait time.Duration) (revoked []Revocation, err error) {
	err = c.Call(http.MethodDelete, "/certificates/"+url.PathEscape(userOrSerial)+"?wait="+url.QueryEscape(wait.String()), nil, &revoked)
	return revoked, err
}

// Certify asks a parent CA to sign the cluster's client CA. See parentca.CA.Certify.
func (c Client) Certify(parent *parentca.CA, printf func(format string, args ...any) error) error {
	call := func(method string, request, response any) error {
		return c.Call(method, parentca.Endpoint, request, response)
	}
	return parent.Certify(parentca.Member{Call: call, Printf: printf}, false)
}

// Policy holds the settings of the built-in CA. In a request, empty fields are left unchanged.
type Policy struct {
	Signers     string   `json:"signers,omitempty"`
	Validity    string   `json:"life,omitempty"`
	SignerNames []string `json:"holders,omitempty"` // in responses only: the signers that are reachable
}

// UpdatePolicy applies the non-empty fields of its argument, and returns the current policy. If all
// are empty, it only reads the policy.
func (c Client) UpdatePolicy(wanted Policy) (current Policy, err error) {
	method := http.MethodPut
	if wanted.Signers == "" && wanted.Validity == "" {
		method = http.MethodGet
	}
	err = c.Call(method, "/policy", wanted, &current)
	return current, err
}

// JoinToken is a join token as the local API returns it.
type JoinToken struct {
	ID      string    `json:"id"`
	Token   string    `json:"token,omitempty"` // set only on creation, because the token is not stored
	Expires time.Time `json:"ends"`
	Uses    int       `json:"uses"`
	Joiners []string  `json:"joiners,omitempty"`
}

// CreateJoinToken creates a token that lets the given number of hosts join. It expires after ttl.
func (c Client) CreateJoinToken(ttl time.Duration, uses int) (created JoinToken, err error) {
	err = c.Call(http.MethodPost, "/invitations", map[string]any{"ttl": ttl.String(), "uses": uses}, &created)
	return created, err
}

// JoinTokens returns the unexpired join tokens, without their secrets.
func (c Client) JoinTokens() (all []JoinToken, err error) {
	err = c.Call(http.MethodGet, "/invitations", nil, &all)
	return all, err
}

// RevokeJoinToken revokes the join token with the given ID and returns it.
func (c Client) RevokeJoinToken(id string) (revoked JoinToken, err error) {
	err = c.Call(http.MethodDelete, "/invitations/"+url.PathEscape(id), nil, &revoked)
	return revoked, err
}

// JoinCommand returns the shell command that joins a host with a token. Shells have echo built in, so
// the token is not among the arguments of any process, where every user of the host could read it.
func JoinCommand(token string) string { return "echo " + token + " | kvd cluster join -" }
