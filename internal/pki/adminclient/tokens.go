package adminclient

import (
	"net/http"
	"net/url"
	"time"
)

// JoinToken is a join token as the local API returns it.
type JoinToken struct {
	ID      string    `json:"id"`
	Token   string    `json:"token"`
	Expires time.Time `json:"ends"`
	Uses    int       `json:"uses"`
	Joiners []string  `json:"joiners"`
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
