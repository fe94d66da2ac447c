package main

import (
	"context"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"

	"github.com/spf13/cobra"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/terminal"
	"kvd/internal/client/keys"
)

func newCompletionCommand(p *program) *cobra.Command {
	return &cobra.Command{
		Use:   "completion [bash|zsh|fish|powershell]",
		Short: "Prints a shell completion script",
		Long: `Prints a shell completion script for kvctl.

bash:           source <(kvctl completion bash)
  permanently:  kvctl completion bash > /etc/bash_completion.d/kvctl
  (requires the package bash-completion)
zsh:            kvctl completion zsh > "${fpath[1]}/_kvctl"
  (requires "autoload -U compinit; compinit" in ~/.zshrc)
fish:           kvctl completion fish | source
  permanently:  kvctl completion fish > ~/.config/fish/completions/kvctl.fish
PowerShell:     kvctl completion powershell | Out-String | Invoke-Expression
`,
		GroupID:               groupUtility,
		DisableFlagsInUseLine: true,
		ValidArgs:             []string{"bash", "zsh", "fish", "powershell"},
		Args:                  cobra.MatchAll(cobra.ExactArgs(1), cobra.OnlyValidArgs),
		Run: p.run(func(p *program, cmd *cobra.Command, args []string) error {
			if p.isJSON && cmd.Flags().Changed("write-out") { // A profile that sets the variable may also load the script.
				return cli.UnsupportedFormat("json")
			}
			root := cmd.Root()
			generate := map[string]func() error{
				"bash":       func() error { return root.GenBashCompletionV2(p.out, true) },
				"zsh":        func() error { return root.GenZshCompletion(p.out) },
				"fish":       func() error { return root.GenFishCompletion(p.out, true) },
				"powershell": func() error { return root.GenPowerShellCompletionWithDesc(p.out) },
			}
			return withExitCode(cli.ExitIO, generate[args[0]]())
		}),
	}
}

const (
	// completeTimeout is short because the user is waiting at the shell prompt.
	completeTimeout = time.Second
	maxCompletions  = 64
)

// completer returns the completions of a partly typed argument. It must return when ctx expires.
type completer func(ctx context.Context, c *clientv3.Client, typed string) ([]string, cobra.ShellCompDirective)

// completeFromCluster makes cmd complete its arguments by querying the cluster. completers has one
// entry per argument position, which may be nil. Any error results in no completions.
func (p *program) completeFromCluster(cmd *cobra.Command, completers ...completer) *cobra.Command {
	cmd.ValidArgsFunction = func(cmd *cobra.Command, args []string, typed string) ([]string, cobra.ShellCompDirective) {
		const none = cobra.ShellCompDirectiveNoFileComp
		if len(args) >= len(completers) || completers[len(args)] == nil {
			return nil, none
		}
		p.in = noInput{}
		p.out = io.Discard
		p.errs = io.Discard // completion must not prompt or print
		s, err := p.prepare(cmd)
		if err != nil {
			return nil, none
		}
		s.Spec.DialTimeout = completeTimeout
		c, err := s.silenceLog().Dial(s.Logger, s.Spec.Endpoints...)
		if err != nil {
			return nil, none
		}
		defer closeClient(c)
		ctx, cancel := context.WithTimeout(context.Background(), completeTimeout)
		defer cancel()
		return completers[len(args)](ctx, c, typed)
	}
	return cmd
}

// noInput replaces standard input during completion, so that a password prompt fails immediately.
type noInput struct{}

func (noInput) Read([]byte) (int, error) { return 0, io.ErrUnexpectedEOF }

// keyNames completes a key up to the next slash.
func keyNames(ctx context.Context, c *clientv3.Client, typed string) ([]string, cobra.ShellCompDirective) {
	found, partial := keys.Complete(ctx, c, typed, maxCompletions, isCompletable)
	if partial {
		return found, cobra.ShellCompDirectiveNoFileComp | cobra.ShellCompDirectiveNoSpace
	}
	return found, cobra.ShellCompDirectiveNoFileComp
}

// isCompletable reports whether a shell can insert word unchanged.
func isCompletable(word string) bool {
	return word != "" && word[0] != '-' && !strings.ContainsFunc(word, func(r rune) bool {
		return r == unicode.ReplacementChar || unicode.IsSpace(r) || !unicode.IsPrint(r)
	})
}

// completable returns the names that a shell can insert unchanged.
func completable(names []string) []string {
	return slices.DeleteFunc(names, func(name string) bool { return !isCompletable(name) })
}

// described returns a completion with a description. It escapes control characters, because shells
// print descriptions verbatim.
func described(word, description string) string {
	return cobra.CompletionWithDesc(word, terminal.EscapeControls(description, ""))
}

// members completes member IDs and names. It omits names that could be mistaken for an ID.
func members(ctx context.Context, c *clientv3.Client, _ string) (found []string, directive cobra.ShellCompDirective) {
	directive = cobra.ShellCompDirectiveNoFileComp
	list, err := c.MemberList(ctx, clientv3.WithSerializable())
	if err != nil {
		return nil, directive
	}
	for _, m := range list.Members {
		id := strconv.FormatUint(m.GetID(), 16)
		urls := strings.Join(m.GetPeerURLs(), ",")
		if _, err := strconv.ParseUint(m.GetName(), 16, 64); err != nil && isCompletable(m.GetName()) {
			found = append(found, described(m.GetName(), id+" "+urls))
		}
		found = append(found, described(id, m.GetName()+" "+urls))
	}
	return found, directive
}

func leases(ctx context.Context, c *clientv3.Client, _ string) (found []string, directive cobra.ShellCompDirective) {
	directive = cobra.ShellCompDirectiveNoFileComp
	list, err := c.Leases(ctx)
	if err != nil {
		return nil, directive
	}
	for _, l := range list.Leases {
		if len(found) < maxCompletions {
			found = append(found, strconv.FormatInt(int64(l.ID), 16))
		}
	}
	return found, directive
}

func users(ctx context.Context, c *clientv3.Client, _ string) ([]string, cobra.ShellCompDirective) {
	list, err := c.UserList(ctx)
	if err != nil {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	return completable(list.Users), cobra.ShellCompDirectiveNoFileComp
}

func roles(ctx context.Context, c *clientv3.Client, _ string) ([]string, cobra.ShellCompDirective) {
	list, err := c.RoleList(ctx)
	if err != nil {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	return completable(list.Roles), cobra.ShellCompDirectiveNoFileComp
}

// words returns a completer for a fixed set of words.
func words(all ...string) completer {
	return func(context.Context, *clientv3.Client, string) ([]string, cobra.ShellCompDirective) {
		return all, cobra.ShellCompDirectiveNoFileComp
	}
}

// addCompletions registers the argument completers. If the parameter "only" names a top-level
// command, all other commands are skipped.
func (p *program) addCompletions(root *cobra.Command, only string) {
	for path, completers := range map[string][]completer{
		"get": {keyNames, keyNames}, "put": {keyNames}, "del": {keyNames, keyNames}, "watch": {keyNames, keyNames},
		"ls": {keyNames}, "history": {keyNames}, "edit": {keyNames}, "export": {keyNames},
		"diff": {keyNames, keyNames}, "locks": {keyNames},
		"lease revoke": {leases}, "lease timetolive": {leases}, "lease keep-alive": {leases},
		"member remove": {members}, "member promote": {members}, "member update": {members}, "move-leader": {members},
		"user get": {users}, "user delete": {users}, "user passwd": {users},
		"user grant-role": {users, roles}, "user revoke-role": {users, roles},
		"role get": {roles}, "role delete": {roles}, "role limit": {roles},
		"role grant-permission":  {roles, words("read", "write", "readwrite"), keyNames, keyNames},
		"role revoke-permission": {roles, keyNames, keyNames},
	} {
		words := strings.Fields(path)
		if only != "" && words[0] != only {
			continue
		}
		cmd, rest, err := root.Find(words)
		if err != nil || len(rest) > 0 {
			panic(fmt.Sprintf("kvctl: no command %q to complete (%v)", path, err))
		}
		p.completeFromCluster(cmd, completers...)
	}
}
