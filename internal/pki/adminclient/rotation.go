package adminclient

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/cluster/procedure"
	"kvd/internal/health/remedy"
)

// Rotation reports the progress of a CA rotation to operators.
type Rotation struct {
	Dependents
	Step            string `json:"step"`              // a pki.Step
	Waiting         string `json:"waiting,omitempty"` // what the rotation is waiting for
	MembersTrustOld bool   `json:"members"`           // the peer ports still trust the old CA
	// Until is the end of the grace period. The old CA is dropped at that time, unless a client uses
	// it again. Until is zero if the rotation is waiting for something else.
	Until time.Time `json:"until,omitzero"`
	// ExternalCAs names the external CAs that clients may still use and trust.
	ExternalCAs []string `json:"elsewhere,omitempty"`
	// CA identifies the newest CA, and thus the latest rotation. Created is when its key was created.
	CA      string    `json:"ca"`
	Created time.Time `json:"created"`
	// Started is set only in the response to the request that has created new CAs.
	Started bool `json:"started,omitempty"`
	// Finishing means that the signer has taken the last step, but reachable members may still trust the old CA.
	Finishing bool `json:"finishing,omitempty"`
}

// Dependents are the users and clients that need the CA that a rotation drops.
type Dependents struct {
	Users []string `json:"programs,omitempty"` // have no certificate from the new CA
	// Clients have presented a certificate from the old CA during the grace period, and have not visibly replaced it.
	Clients []Use `json:"clients,omitempty"`
	// Unknown has one message for each member whose clients may depend on the old CA unnoticed.
	Unknown []string `json:"unknown,omitempty"`
	// Keys have no certificate from the new CA, although their users do.
	Keys []string `json:"renewable-keys,omitempty"`
	// Ports are the client ports that deviate from the CA's state.
	Ports []ClientPort `json:"ports,omitempty"`
}

// Use says that a client has presented a certificate to a member.
type Use struct {
	User      string        `json:"user"`
	Address   string        `json:"address"`
	Serial    string        `json:"serial"`
	NotBefore time.Time     `json:"begins"`
	NotAfter  time.Time     `json:"ends"`
	OldCA     bool          `json:"old,omitempty"`  // the active CA did not issue the certificate
	Idle      time.Duration `json:"idle,omitempty"` // since the last connection; 0 while one is open
	// The times since the client first and last presented the certificate.
	FirstHandshake time.Duration `json:"first,omitempty"`
	LastHandshake  time.Duration `json:"last,omitempty"`
}

// InProgress reports whether the old CA is still trusted on any port.
func (r Rotation) InProgress() bool { return r.Step != "" }

// AtLastStep reports whether only the client ports still trust the old CA.
func (r Rotation) AtLastStep() bool { return r.Step == "replacing" && !r.MembersTrustOld }

// awaitsClients reports whether the last step waits for clients. The cluster does not know which clients use an
// external CA, so only a forced rotation drops such a CA.
func (r Rotation) awaitsClients() bool {
	return r.AtLastStep() && (!r.isEmpty() || !r.Until.IsZero() || len(r.ExternalCAs) > 0)
}

func (d Dependents) isEmpty() bool {
	return len(d.Users)+len(d.Keys)+len(d.Clients)+len(d.Unknown) == 0
}

// Rotation returns the state of the rotation, and changes nothing.
func (c Client) Rotation() (Rotation, error) { return c.postRotation(nil) }

func (c Client) postRotation(request map[string]bool) (r Rotation, err error) {
	err = c.Call(http.MethodPost, "/rotation", request, &r)
	return r, err
}

// ErrInterrupted means that the caller stopped following a rotation. The members continue the rotation.
var ErrInterrupted = errors.New("interrupted")

const rotationPollInterval = 500 * time.Millisecond

// RotateOptions are the arguments of Client.StartRotation and Client.FinishRotation.
type RotateOptions struct {
	// Confirm shows the plan. An error cancels the command.
	Confirm func(RotationPlan) error
	// OnWait is called whenever the rotation waits for something new.
	OnWait func(reason string)
	// AnyClient means that the approval also covers clients that the plan has not shown. An attacker then cannot
	// stop the command by connecting.
	AnyClient bool
}

// RotationPlan is what a command has observed before it acts.
type RotationPlan struct {
	State  Rotation
	CutOff Dependents // empty unless the command ends a rotation
}

// StartRotation starts a CA rotation unless one is in progress, and polls until the rotation is complete or waits only
// for clients. It cuts off nothing. In the result, Started says whether this call has created the new CAs.
func (c Client) StartRotation(ctx context.Context, o RotateOptions) (Rotation, error) {
	r, err := c.Rotation()
	if err == nil {
		err = o.Confirm(RotationPlan{State: r})
	}
	if err == nil && !r.InProgress() {
		r, err = c.postRotation(map[string]bool{"begin": true})
	}
	if err != nil {
		return r, err
	}
	return c.follow(ctx, r, false, o.OnWait)
}

// FinishRotation ends the rotation in progress, and waits neither for unreachable members nor for clients. It never
// starts one. It returns once the reachable members have dropped the old CA.
func (c Client) FinishRotation(ctx context.Context, o RotateOptions) (r Rotation, err error) {
	err = procedure.Steps[RotationPlan, RotationPlan]{
		Observe: func(context.Context) (RotationPlan, error) { return c.planFinish() },
		Decide:  func(p RotationPlan) (RotationPlan, error) { return p, nil },
		Confirm: func(p RotationPlan) (bool, error) { return true, o.Confirm(p) },
		Covers:  o.covers,
		Act: func(ctx context.Context, p RotationPlan) (err error) {
			p.State.Waiting = "" // It may be seconds old, and would make follow force the step after the one that has waited.
			r, err = c.follow(ctx, p.State, true, o.OnWait)
			return err
		},
		Verify: func(context.Context, RotationPlan) error {
			if r.InProgress() {
				return remedy.Attach(errors.New("another CA rotation has begun in the meantime, and was not ended"),
					"see ", remedy.Kvctl("cluster rotate --status"))
			}
			return nil
		},
	}.Run(ctx)
	return r, err
}

func (c Client) planFinish() (p RotationPlan, err error) {
	p.State, err = c.Rotation()
	switch {
	case err != nil || !p.State.InProgress():
	case p.State.AtLastStep():
		p.CutOff = p.State.Dependents
	default:
		err = c.Call(http.MethodGet, "/rotation/dependents", nil, &p.CutOff)
	}
	return p, err
}

func (o RotateOptions) covers(approved, current RotationPlan) bool {
	switch was, is := approved.State, current.State; {
	case !is.InProgress():
		return true // Nothing will be changed.
	case was.CA != is.CA:
		return false
	case o.AnyClient:
		return true
	}
	shown, now := approved.CutOff, current.CutOff
	hasNewUser := slices.ContainsFunc(now.Users, func(user string) bool { return !slices.Contains(shown.Users, user) })
	hasNewClient := slices.ContainsFunc(now.Clients, func(c Use) bool {
		return !slices.ContainsFunc(shown.Clients, func(s Use) bool { return s.User == c.User })
	})
	return !hasNewUser && !hasNewClient && len(now.Unknown) <= len(shown.Unknown)
}

// follow polls the rotation whose state is first, and forces no other. If ctx is canceled, it returns ErrInterrupted.
func (c Client) follow(ctx context.Context, first Rotation, force bool, onWait func(string)) (r Rotation, err error) {
	reported := ""
	for r = first; err == nil; r, err = c.Rotation() {
		isSame := r.CA == first.CA
		r.Started = first.Started && isSame
		switch {
		case r.Finishing: // The members still trust the old CA.
		case !r.InProgress(), force && !isSame, !force && r.awaitsClients():
			return r, nil
		case force && (r.Waiting != "" || !r.MembersTrustOld): // The reachable members have completed the step.
			if _, err := c.postRotation(map[string]bool{"now": true}); err != nil {
				return r, err
			}
		}
		if r.Waiting != "" && r.Waiting != reported {
			reported = r.Waiting
			onWait(reported)
		}
		if clock.Sleep(ctx, rotationPollInterval) != nil {
			return r, ErrInterrupted
		}
	}
	return r, err
}
