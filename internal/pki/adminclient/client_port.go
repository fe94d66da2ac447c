package adminclient

import "strings"

// ClientPort says how the files that a member's client ports have loaded deviate from the state of the built-in CA.
type ClientPort struct {
	Member        string   `json:"member"`
	OtherCAs      []string `json:"other-cas,omitempty"`      // trusted by the port, but not by the cluster
	TrustsNoCA    bool     `json:"trusts-no-ca,omitempty"`   // the port has no trusted-ca-file
	RejectsIssued bool     `json:"rejects-issued,omitempty"` // its trusted-ca-file does not verify new certificates
	Unverifiable  bool     `json:"unverifiable,omitempty"`   // a new ca.crt does not verify the port's certificate
	// LostNames are the names and addresses that the port's certificate loses when the rotation ends.
	LostNames []string `json:"lost-names,omitempty"`
}

// PortRemedy is the advice for a client port that deviates.
const PortRemedy = `see "Migrate the client ports manually" in docs/guides/built-in-ca.md`

// Problems returns a predicate for each deviation, to follow "the client port".
func (p ClientPort) Problems() (all []string) {
	const maxNamed = 5
	if len(p.OtherCAs) > 0 {
		all = append(all, "accepts certificates from "+strings.Join(p.OtherCAs[:min(len(p.OtherCAs), maxNamed)], "; "))
	}
	if p.TrustsNoCA {
		all = append(all, "has no trusted-ca-file, so certificates from the built-in CA authenticate no user")
	}
	if p.RejectsIssued {
		all = append(all, "rejects new certificates from the built-in CA")
	}
	if p.Unverifiable {
		all = append(all, "presents a certificate that ca.crt does not verify, so clients also need its CA")
	}
	return all
}
