package adminclient

import (
	"context"
	"errors"
	"net/http"
	"time"

	"kvd/internal/base/clock"
)

// Rotation is the progress of a CA rotation. It mirrors pki.Rotation, which documents the fields.
type Rotation struct {
	Step            string    `json:"step"`
	Waiting         string    `json:"waiting"`
	MembersTrustOld bool      `json:"members"`
	Users           []string  `json:"programs"`
	Clients         []Use     `json:"clients"`
	Unknown         []string  `json:"unknown"`
	Until           time.Time `json:"until"`
	ExternalCAs     []string  `json:"elsewhere"`
}

// Use says that a client has presented a certificate. It mirrors pki.Use.
type Use struct {
	User    string        `json:"user"`
	Address string        `json:"address"`
	Idle    time.Duration `json:"idle"`
}

// The values of Rotation.Step that the client acts on.
const (
	stepIdle    = ""
	stepSignNew = "replacing"
)

// An Outcome tells why Rotate stopped following a rotation. With every outcome, the peer ports trust only the new CA.
type Outcome int

const (
	// Complete means that the old CA is no longer trusted on any port.
	Complete Outcome = iota + 1
	// AwaitsExternalClients means that the client ports still trust Rotation.ExternalCAs. The cluster does not know
	// which clients use those CAs, so only a forced rotation drops them.
	AwaitsExternalClients
	// AwaitsClients means that the client ports trust the old CA because clients may depend on it.
	AwaitsClients
)

// ErrInterrupted means that the caller stopped following a rotation. The members continue the rotation.
var ErrInterrupted = errors.New("interrupted")

const rotationPollInterval = 500 * time.Millisecond

// Rotate starts a CA rotation, unless one is in progress, and polls until the rotation is complete or waits only for
// clients. With force, the rotation waits neither for unreachable members nor for clients. Rotate calls onWait
// whenever the rotation waits for something new. If ctx is canceled, it returns ErrInterrupted.
func (c Client) Rotate(ctx context.Context, force bool, onWait func(reason string)) (Outcome, Rotation, error) {
	post := func(request map[string]bool) (r Rotation, err error) {
		err = c.Call(http.MethodPost, "/rotation", request, &r)
		return r, err
	}
	r, err := post(map[string]bool{"begin": true})
	reported := ""
	for ; err == nil; r, err = post(nil) {
		switch {
		case r.Step == stepIdle:
			return Complete, r, nil
		case force && (r.Waiting != "" || !r.MembersTrustOld): // The reachable members have completed the step.
			if _, err := post(map[string]bool{"now": true}); err != nil {
				return 0, r, err
			}
		case r.Step == stepSignNew && !r.MembersTrustOld && len(r.ExternalCAs) > 0:
			return AwaitsExternalClients, r, nil
		case r.Step == stepSignNew && !r.MembersTrustOld && r.awaitsClients():
			return AwaitsClients, r, nil
		}
		if r.Waiting != "" && r.Waiting != reported {
			reported = r.Waiting
			onWait(reported)
		}
		if clock.Sleep(ctx, rotationPollInterval) != nil {
			return 0, r, ErrInterrupted
		}
	}
	return 0, r, err
}

func (r Rotation) awaitsClients() bool {
	return len(r.Users) > 0 || len(r.Clients) > 0 || len(r.Unknown) > 0 || !r.Until.IsZero()
}
