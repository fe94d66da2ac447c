// Package rolling restarts the members of a cluster one at a time, as a client of their restart
// coordinators (package restart). It also defines the messages that coordinators exchange with
// clients and with each other.
package rolling

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"time"

	"kvd/internal/base/clock"
	"kvd/internal/health/remedy"
)

const pollInterval = 250 * time.Millisecond

// Cluster reaches the restart coordinators of all members through one member. Calls fail while that
// member restarts. The implementation sets a deadline on each call.
type Cluster interface {
	Members(ctx context.Context) ([]Member, error)
	Request(ctx context.Context, id uint64, r Request) error
}

// Options configure a rolling restart.
type Options struct {
	Timeout   time.Duration // per member, from the request until the member serves again
	SkipCheck bool          // do not check the members' configurations first
	Progress  func(line string)
}

// Restart restarts every member, one at a time and the leader last, and waits until each one serves
// again. It restarts no member unless all can be restarted, and it stops at the first member that
// does not come back.
//
// The members themselves decide when it is safe to stop, so a rolling restart may overlap with
// other rolling restarts and with package upgrades.
func Restart(ctx context.Context, c Cluster, o Options) error {
	members, err := c.Members(ctx)
	if err != nil {
		return err
	}
	if err := checkRestartable(members); err != nil {
		return fmt.Errorf("%w\nno member was restarted", err)
	}
	remaining := slices.Clone(members)
	for total := len(remaining); len(remaining) > 0; {
		// Leadership may have moved since the last step.
		next := max(0, slices.IndexFunc(remaining, func(m Member) bool { return !find(members, m.ID).Leader }))
		m := remaining[next]
		remaining = slices.Delete(remaining, next, next+1)
		s := step{Cluster: c, Options: o, member: m, prefix: fmt.Sprintf("[%d/%d] %s: ", total-len(remaining), total, m.Name)}
		if members, err = s.run(ctx); err != nil {
			return fmt.Errorf("%s: %w\n%d of %d members were restarted", m.Name, err, total-len(remaining)-1, total)
		}
	}
	return nil
}

func checkRestartable(members []Member) error {
	var errs []error
	for _, m := range members {
		switch {
		case m.Process == "" && m.Unavailable != "":
			errs = append(errs, fmt.Errorf("%s %s: start it or remove it first", m.Name, m.Unavailable))
		case m.Process == "":
			errs = append(errs, fmt.Errorf("%s runs etcd, which cannot be restarted remotely", m.Name))
		case !m.Supervised:
			errs = append(errs, fmt.Errorf("%s does not run as a systemd service, so nothing would start it again", m.Name))
		}
	}
	return errors.Join(errs...)
}

// find returns the member with an ID, or the zero value.
func find(members []Member, id uint64) Member {
	if at := slices.IndexFunc(members, func(m Member) bool { return m.ID == id }); at >= 0 {
		return members[at]
	}
	return Member{}
}

// step is the restart of one member.
type step struct {
	Cluster
	Options
	member Member // state at the start of the rolling restart
	prefix string // of progress lines
	last   string // the last progress line
}

// run restarts the member, waits until it serves again, and returns the state of all members.
func (s *step) run(ctx context.Context) (members []Member, err error) {
	defer func() {
		if err != nil && !s.member.Pending { // a restart that a package upgrade has requested stays pending
			err = errors.Join(err, s.cancel(context.WithoutCancel(ctx)))
		}
	}()
	began := time.Now()
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()
	s.report("restart requested")
	isRequested := false // A restart that is already pending does not skip the checks.
	for range clock.NowAndEvery(ctx, pollInterval) {
		members, err = s.Members(ctx)
		now := find(members, s.member.ID)
		switch {
		case ctx.Err() != nil:
		case err == nil && now.ID == 0:
			return nil, errors.New("it was removed from the cluster")
		case now.Process == "", now.Process != s.member.Process && now.Unavailable != "":
			s.report("restarting: it " + cmp.Or(now.Unavailable, "does not respond"))
		case now.Process != s.member.Process:
			s.report(fmt.Sprintf("serving again after %s", time.Since(began).Round(100*time.Millisecond)))
			return members, nil
		case !now.Pending, s.SkipCheck && (!isRequested || now.Wait.Reason == ForCheck):
			err := s.Request(ctx, now.ID, Request{Process: now.Process, SkipCheck: s.SkipCheck})
			isRequested = err == nil
			if err != nil {
				s.report("the request failed; retrying: " + err.Error())
			}
		case now.Wait.Reason == ForCheck, now.Wait.Reason == ForSystemd:
			return nil, fmt.Errorf("the restart would fail, so it was left running:\n%s", now.Wait.Output)
		case now.Wait.Reason == ForAlarm:
			s.report("waiting for " + now.Wait.Detail + `; if only a restart can clear it, ` +
				`run "systemctl restart kvd" on one host at a time`)
		case now.Wait.Reason != "":
			s.report("waiting for " + now.Wait.Detail)
		case now.Note != "":
			s.report("restarting at once: " + now.Note)
		}
	}
	if errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return nil, remedy.Attach(fmt.Errorf("timed out after %s (%s)", s.Timeout, s.last),
			remedy.Kvctl("doctor"), " and ", remedy.Progress(), " on its host show why")
	}
	return nil, ctx.Err()
}

// cancel withdraws the request if the restart is still pending.
func (s *step) cancel(ctx context.Context) error {
	members, _ := s.Members(ctx) // without a response, assume that the member is restarting
	if now := find(members, s.member.ID); now.Process != s.member.Process || !now.Pending {
		return nil
	}
	if err := s.Request(ctx, s.member.ID, Request{Process: s.member.Process, Cancel: true}); err != nil {
		return fmt.Errorf("its restart is still pending: %w", err)
	}
	return nil
}

func (s *step) report(line string) {
	if line != s.last {
		s.last = line
		s.Progress(s.prefix + line)
	}
}

// Client calls the restart coordinator of the member on this host. It implements Cluster.
type Client struct {
	// Call sends a JSON request to a path below /kvd/cluster and decodes the response. It must set a
	// deadline.
	Call func(method, path string, request, response any) error
}

// Members implements Cluster.
func (c Client) Members(context.Context) (members []Member, err error) {
	err = c.Call(http.MethodGet, "/restart", nil, &members)
	return members, err
}

// Request implements Cluster.
func (c Client) Request(_ context.Context, id uint64, r Request) error {
	return c.Call(http.MethodPost, fmt.Sprintf("/restart/%x", id), r, new(any))
}

// MayStop asks once for permission to stop the member. Unless skipCheck is set, the member first
// checks that it would start again.
func (c Client) MayStop(skipCheck bool) (permission Permission, err error) {
	path := "/may-stop"
	if skipCheck {
		path += "?skip-check"
	}
	err = c.Call(http.MethodPost, path, nil, &permission)
	return permission, err
}

// MayStopForRepair is like MayStop, for a command that restarts the member with settings that it has validated.
func (c Client) MayStopForRepair() (permission Permission, err error) {
	err = c.Call(http.MethodPost, "/may-stop?skip-check&repair", nil, &permission)
	return permission, err
}

// Release gives up the permission that MayStop has obtained.
func (c Client) Release() error {
	return c.Call(http.MethodDelete, "/may-stop", nil, new(any))
}
