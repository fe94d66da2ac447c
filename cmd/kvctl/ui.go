package main

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"net/url"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
	"kvd/internal/client/apiclient"
	"kvd/internal/health/remedy"
)

func newUICommand(p *program) *cobra.Command {
	return &cobra.Command{
		Use:   "ui",
		Short: "Starts the local member's web UI and prints a sign-in link",
		Long: `Starts the web UI of the member on this host, on a loopback port, and prints a sign-in
link. The UI shows the cluster status, the findings of "kvctl doctor", charts of the last
hour, the backup state and the keys. It also works when the cluster has lost quorum.

The link can be used once and expires after ten minutes. The UI has the permissions of
the user given with --user. Without that flag, it has those of your Unix user (see the
system-users setting). It is read-only unless the member sets allow-ui-edit. The port
closes automatically when no valid link or session remains.`,
		Example: "  sudo kvctl ui\n  kvctl ui --user alice --endpoints unix:///run/kvd/kvd.sock",
		GroupID: groupCluster,
		Run:     p.run(runUI),
	}
}

// runUI prints the link and does not start a browser, because other users on the host could read
// the link from the browser's command line.
func runUI(p *program, cmd *cobra.Command, _ []string) error {
	explicit := cmd.Flags().Changed("endpoints") // checked before prepare applies environment variables
	s, err := p.prepare(cmd, uiLink{})
	if err != nil {
		return err
	}
	if _, socket := s.GivenSocket(); explicit && !socket {
		return &cli.Error{
			Code: cli.ExitBadArgs,
			Err:  errors.New("web UI links are available only through a member's local socket, and --endpoints does not specify one"),
			Hint: s.say("run ", remedy.Sudo("kvctl ui"), " on the member's host"),
		}
	}
	example := "kvctl ui --endpoints unix:///PATH"
	if !explicit && cmd.Flags().Changed("endpoints") { // the flag would conflict with the variable
		example = "KVCTL_ENDPOINTS=unix:///PATH kvctl ui"
	}
	link, err := s.requestLink(example)
	if err != nil {
		return err
	}
	return p.print(link)
}

// requestLink asks the local member for a link. example is a command that names another socket.
func (s *session) requestLink(example string) (link uiLink, err error) {
	req := map[string]string{}
	if user := s.Spec.Auth; user != nil {
		if user.Token != "" {
			return link, &cli.Error{
				Code: cli.ExitBadArgs, Err: errors.New("a web UI link cannot be created with --auth-jwt-token"),
				Hint: "kvctl ui --user NAME",
			}
		}
		req["user"], req["password"] = user.Username, user.Password
	}
	status, body, err := s.askLocal(http.MethodPost, "/ui", req)
	switch {
	case errors.Is(err, apiclient.ErrNotLocalCluster):
		return link, err
	case errors.Is(err, fs.ErrPermission):
		return link, &cli.Error{
			Code: cli.ExitBadConnection, Err: fmt.Errorf("permission denied for the local socket %s", s.Socket()),
			Hint: remedy.New(remedy.Sudo("kvctl ui")).Render(s.shell, ""),
		}
	case err != nil:
		return link, &cli.Error{
			Code: cli.ExitBadConnection, Err: fmt.Errorf("no member responds at %s", s.Socket()),
			Hint: "run this command on a member's host, where it prints an SSH tunnel for your browser; " +
				"if this is one, check " + s.say(remedy.State()) + ", or specify the member's local socket: " + example,
		}
	case status == http.StatusOK:
		return link, json.Unmarshal(body, &link)
	}
	var rejection struct{ Problem, Command string }
	if json.Unmarshal(body, &rejection) != nil {
		rejection.Problem = fmt.Sprintf("the server at %s has no web UI; it may be a proxy or a client listener", s.Socket())
	}
	return link, &cli.Error{Code: cli.ExitError, Err: errors.New(rejection.Problem), Hint: cmp.Or(rejection.Command, s.kvctl("status"))}
}

// uiLink is a single-use sign-in link to a member's web UI.
type uiLink struct {
	URL    string    `json:"url"`
	Ends   time.Time `json:"ends"`
	Member string    `json:"member"`
	User   string    `json:"user,omitempty"` // empty if authentication is disabled
}

func (l uiLink) simple(out *outputBuffer) {
	as := ""
	if l.User != "" {
		as = ", as " + l.User
	}
	out.linef("Web UI of %s%s. The link works once and expires at %s:\n\n  %s", l.Member, as, l.Ends.Local().Format("15:04 MST"), l.URL)
	if u, err := url.Parse(l.URL); err == nil {
		out.linef("\nTo use a browser on another computer, first run this on that computer:\n\n  ssh -N -L %s:%s THIS-HOST",
			u.Port(), u.Host)
	}
}
