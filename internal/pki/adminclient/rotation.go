package adminclient

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/cluster/procedure"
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
	// JustEnded means that a rotation that waited for clients has ended automatically within the last hour.
	JustEnded bool `json:"just-ended,omitempty"`
}

// Dependents are the users and clients that need the CA that a rotation drops.
type Dependents struct {
	Users []string `json:"programs,omitempty"` // have no certificate from the new CA
	// Clients have presented a certificate from the old CA during the grace period, and have not visibly replaced it.
	Clients []Use `json:"clients,omitempty"`
	// Unknown has one message for each member whose clients may depend on the old CA unnoticed.
	Unknown []string `json:"unknown,omitempty"`
	// These keys have no certificate from the new CA, although their users do. A script that renews with fresh keys
	// leaves those behind, so the rotation waits only for the renewable ones.
	OrdinaryKeys  []string `json:"ordinary-keys,omitempty"`
	RenewableKeys []string `json:"renewable-keys,omitempty"`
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
	return len(d.Users)+len(d.RenewableKeys)+len(d.Clients)+len(d.Unknown) == 0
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

// RotateOptions are the arguments of Client.Rotate.
type RotateOptions struct {
	Force       bool // wait neither for unreachable members nor for clients
	Interactive bool // an operator is at a terminal
	// Confirm shows the plan, and asks if the plan says so. An error cancels the command.
	Confirm func(RotationPlan) error
	// OnWait is called whenever the rotation waits for something new.
	OnWait func(reason string)
}

// RotationPlan says what Client.Rotate is about to do. It starts a rotation unless one is in progress.
type RotationPlan struct {
	State  Rotation
	CutOff Dependents // empty unless the rotation is forced
	Ask    bool       // the operator may want to decline the plan
}

// rotationFacts is what Client.Rotate observes.
type rotationFacts struct {
	state  Rotation
	cutOff Dependents
}

// Rotate starts a CA rotation, or continues the one in progress, and polls until the rotation is complete or waits only
// for clients. In the result, Started says whether this call has created the new CAs.
func (c Client) Rotate(ctx context.Context, o RotateOptions) (r Rotation, err error) {
	var continues bool
	err = procedure.Steps[rotationFacts, RotationPlan]{
		Observe: func(context.Context) (rotationFacts, error) { return c.observeRotation(o.Force) },
		Decide:  func(f rotationFacts) (RotationPlan, error) { return o.decide(f), nil },
		Confirm: func(p RotationPlan) (bool, error) {
			continues = p.State.InProgress()
			return true, o.Confirm(p)
		},
		Covers: o.covers,
		Act: func(ctx context.Context, p RotationPlan) (err error) {
			r = p.State
			r.Waiting = "" // It may be seconds old, and would make follow force the step after the one that has waited.
			if !continues && !r.InProgress() {
				r, err = c.postRotation(map[string]bool{"begin": true})
			}
			if err == nil {
				r, err = c.follow(ctx, r, o)
			}
			return err
		},
		Verify: func(context.Context, RotationPlan) error {
			if o.Force && r.InProgress() {
				return errors.New("another CA rotation has begun in the meantime, and was not forced; " +
					`see "kvctl cluster rotate --status"`)
			}
			return nil
		},
	}.Run(ctx)
	return r, err
}

func (c Client) observeRotation(force bool) (f rotationFacts, err error) {
	f.state, err = c.Rotation()
	switch {
	case err != nil || !force:
	case f.state.AtLastStep():
		f.cutOff = f.state.Dependents
	default:
		err = c.Call(http.MethodGet, "/rotation/dependents", nil, &f.cutOff)
	}
	return f, err
}

// decide determines whether the command must ask. A script may run on a terminal too, so a plan that cuts off no client
// never asks. A lockout, which a restart of the client would not end, always does. Any other listed client
// may reload its files or be an attacker, so it causes a question only at a terminal.
func (o RotateOptions) decide(f rotationFacts) RotationPlan {
	d := f.cutOff
	starts := !f.state.InProgress()
	voidsAll := starts && len(d.Users)+len(d.Clients) > 0
	locksOut := slices.ContainsFunc(d.Clients, func(c Use) bool { return slices.Contains(d.Users, c.User) })
	mayLockOut := len(d.Users) > 0 && len(d.Unknown) > 0
	concernsOperator := o.Interactive && len(d.Clients) > 0
	return RotationPlan{State: f.state, CutOff: d, Ask: voidsAll || locksOut || mayLockOut || concernsOperator}
}

func (o RotateOptions) covers(approved, current RotationPlan) bool {
	was, is := approved.State, current.State
	switch {
	case was.InProgress() && !is.InProgress(), !o.Force && is.InProgress():
		return true // Nothing will be changed.
	case was.CA != is.CA, was.InProgress() != is.InProgress(), current.Ask && !approved.Ask:
		return false
	}
	shown, now := approved.CutOff, current.CutOff
	hasNewUser := slices.ContainsFunc(now.Users, func(user string) bool { return !slices.Contains(shown.Users, user) })
	if !o.Interactive || !current.Ask { // An attacker must not be able to stop a script by connecting.
		return !hasNewUser
	}
	hasNewClient := slices.ContainsFunc(now.Clients, func(c Use) bool {
		return !slices.ContainsFunc(shown.Clients, func(s Use) bool { return s.User == c.User })
	})
	return !hasNewUser && !hasNewClient && len(now.Unknown) <= len(shown.Unknown)
}

// follow polls the rotation whose state is first, and forces no other. If ctx is canceled, it returns ErrInterrupted.
func (c Client) follow(ctx context.Context, first Rotation, o RotateOptions) (r Rotation, err error) {
	reported := ""
	for r = first; err == nil; r, err = c.Rotation() {
		isSame := r.CA == first.CA
		r.Started = first.Started && isSame
		switch {
		case o.Force && r.Finishing: // The members still trust the old CA.
		case !r.InProgress(), o.Force && !isSame, !o.Force && r.awaitsClients():
			return r, nil
		case o.Force && (r.Waiting != "" || !r.MembersTrustOld): // The reachable members have completed the step.
			if _, err := c.postRotation(map[string]bool{"now": true}); err != nil {
				return r, err
			}
		}
		if r.Waiting != "" && r.Waiting != reported {
			reported = r.Waiting
			o.OnWait(reported)
		}
		if clock.Sleep(ctx, rotationPollInterval) != nil {
			return r, ErrInterrupted
		}
	}
	return r, err
}
