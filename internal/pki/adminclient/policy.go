package adminclient

import "net/http"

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
