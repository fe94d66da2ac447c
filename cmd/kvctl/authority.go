package main

import (
	"cmp"
	"net/http"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"kvd/cmd/internal/cli"
)

// authorityPolicy is what an operator decides about the cluster's authority. What is empty stays.
type authorityPolicy struct {
	Signers string   `json:"signers,omitempty"`
	Life    string   `json:"life,omitempty"`
	Holders []string `json:"holders,omitempty"` // in an answer: the members that can sign, and answer
}

func newAuthorityCommand(p *program) *cobra.Command {
	var wanted authorityPolicy
	var life time.Duration
	cmd := &cobra.Command{
		Use:   "authority",
		Short: "Shows which hosts can sign, and sets how many do and how long certificates live",
		Long: `Shows which hosts hold the keys of the cluster's authority, and so can sign.

With --signers=several, the default of a new cluster, the keys lie on two hosts of three, or three
of five; another host gets them when one is removed, or away for a day. With --signers=one they
stay on this host, and the others delete theirs: keep a copy of <data-dir>/authority then.`,
		Example: `  kvctl cluster authority
  kvctl cluster authority --signers=one
  kvctl cluster authority --certificate-life=8760h`,
		Run: p.runInSession(func(s *session, cmd *cobra.Command) error {
			if cmd.Flags().Changed("certificate-life") {
				wanted.Life = life.String()
			}
			method := http.MethodPut
			if wanted.Signers == "" && wanted.Life == "" {
				method = http.MethodGet
			}
			var now authorityPolicy
			if err := s.callLocalAPI(method, "/policy", wanted, &now); err != nil {
				return err
			}
			return s.printLine("%s", now.describe())
		}),
	}
	cmd.Flags().StringVar(&wanted.Signers, "signers", "", "how many hosts hold the keys: one or several")
	cmd.Flags().DurationVar(&life, "certificate-life", 0, "how long members' certificates live; a new cluster's is 2160h, which is 90 days")
	_ = cmd.RegisterFlagCompletionFunc("signers", cli.OneOf("one", "several")) // the flag is there
	return cmd
}

func (a *authorityPolicy) describe() string {
	signers := cmp.Or(a.Signers, "one, as nobody has chosen; with --signers=several the loss of a host costs nothing")
	lines := []string{"Signers: " + signers, "Life of members' certificates: " + a.Life}
	if a.Holders != nil {
		lines = append(lines, "Can sign now: "+strings.Join(a.Holders, ", "))
	}
	return strings.Join(lines, "\n")
}
