package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"kvd/cmd/internal/cli"
	"kvd/internal/base/bounded"
	"kvd/internal/base/terminal"
	"kvd/internal/client/txnsyntax"
)

func newTxnCommand(p *program) *cobra.Command {
	var interactive bool
	cmd := &cobra.Command{
		Use:     "txn [options]",
		Aliases: []string{"t"},
		Short:   "Reads requests from standard input and applies them as one transaction",
		Long: `Reads a transaction from standard input and applies it atomically.

The input has three sections: the comparisons, the requests to run if all comparisons
are true, and the requests to run otherwise. Each section has one item per line and ends
with an empty line. In a script, the end of the input also ends the third section. kvctl
reads a script to its end, and sends nothing if any text follows the third section.

$ kvctl txn <<END
mod("key1") > "0"

put key1 "there before"

put key1 "new"
put key2 "new too"

END

A comparison has the form TARGET("key") OPERATOR "value". TARGET is version (ver),
create (c), mod (m), value (val) or lease. OPERATOR is <, =, != or >. Lease IDs are
hexadecimal.

A request is a get, put or del command with its usual flags. To write a multi-line value,
enclose it in double quotes and use \n for the line breaks.`,
		GroupID: groupKV,
		Run:     p.run(func(p *program, cmd *cobra.Command, args []string) error { return runTxn(p, cmd, args, interactive) }),
	}
	cmd.Flags().BoolVarP(&interactive, "interactive", "i", false, "prompt for each section of the transaction")
	return cmd
}

func runTxn(p *program, cmd *cobra.Command, args []string, interactive bool) error {
	if len(args) != 0 {
		return cli.Failf(cli.ExitBadArgs, "txn command does not accept argument")
	}
	p.data = requestInput()
	s, c, err := p.open(cmd, txnView{})
	if err != nil {
		return err
	}
	defer closeClient(c)

	if !interactive {
		p.promptIfInteractive("Type the transaction. Use -i for prompts, or --help for an example.")
	}
	lines := &txnInput{
		program: p, lines: bufio.NewReader(bounded.NewReader(p.in, p.maxInputBytes())), isScript: !terminal.IsTerminal(p.in),
	}
	prompt := func(text string) error {
		if !interactive {
			return nil
		}
		return p.printLine("%s", text)
	}
	if err := prompt("compares:"); err != nil {
		return err
	}
	conditions, err := readSection(lines, false, parseCompare)
	if err != nil {
		return err
	}
	var branches [2][]clientv3.Op
	for i, name := range []string{"success", "failure"} {
		if err := prompt(name + " requests (get, put, del):"); err != nil {
			return err
		}
		isLast := i == len(branches)-1
		branches[i], err = readSection(lines, isLast, func(line string) (op clientv3.Op, err error) { return parseRequest(p, line) })
		if err != nil {
			return err
		}
	}
	if err := lines.checkEnd(); err != nil {
		return err
	}
	if err := lines.confirm(); err != nil {
		return err
	}

	return s.callWith(c, func(ctx context.Context, c *clientv3.Client) error {
		resp, err := c.Txn(ctx).If(conditions...).Then(branches[0]...).Else(branches[1]...).Commit()
		if err != nil {
			return err
		}
		return p.print(txnView{(*pb.TxnResponse)(resp)})
	})
}

// txnInput reads the lines of a transaction.
type txnInput struct {
	*program
	lines    *bufio.Reader
	isScript bool     // the input is not a terminal
	accepted []string // valid lines, including the empty lines that end the sections
	skipped  bool     // an invalid line was ignored in interactive input
}

// readLine returns the next line. The end of a script reads as an empty line if mayEnd is true, and
// is an error otherwise, because the script may be truncated. On a terminal, Ctrl-D always cancels.
func (in *txnInput) readLine(mayEnd bool) (string, error) {
	line, err := bounded.ReadLine(in.lines, in.maxInputBytes())
	isEmpty := line == "" && len(in.accepted) == 0
	switch {
	case !errors.Is(err, io.EOF) || !in.isScript || isEmpty:
		return line, withExitCode(cli.ExitInvalidInput, err)
	case mayEnd:
		return line, nil
	}
	return "", cli.Failf(cli.ExitInvalidInput, "the input ends before the third section, so the transaction was not sent; "+
		"end both the comparisons and the success requests with an empty line")
}

// readSection parses lines up to the next empty line. In interactive input, an invalid line is
// reported and the user can retype it.
func readSection[T any](in *txnInput, isLast bool, parse func(line string) (T, error)) (items []T, err error) {
	for {
		line, err := in.readLine(isLast)
		if err != nil {
			return nil, err
		}
		line = strings.TrimSpace(line)
		if line == "" {
			in.accepted = append(in.accepted, line)
			return items, nil
		}
		item, err := parse(line)
		switch {
		case err == nil:
			items = append(items, item)
			in.accepted = append(in.accepted, line)
		case in.isInteractive():
			in.report(err)
			in.warnf("That line was ignored; type it again.\n")
			in.skipped = true
		default:
			return nil, err
		}
	}
}

// checkEnd reads the rest of a script, and fails unless it is white space.
func (in *txnInput) checkEnd() error {
	if !in.isScript {
		return nil
	}
	rest, err := bounded.ReadAll(in.lines, in.maxInputBytes())
	if err != nil {
		return cli.Fail(cli.ExitInvalidInput, err)
	}
	if line, _, _ := strings.Cut(strings.TrimSpace(string(rest)), "\n"); line != "" {
		return cli.Failf(cli.ExitInvalidInput, "%.80q follows the third section, so the transaction was not sent; "+
			"each empty line ends a section, and txn runs only one transaction", line)
	}
	return nil
}

// confirm asks for confirmation if a line was ignored. If the transaction was pasted, the user had
// no chance to retype that line, and it may have been the comparison that guards the writes.
func (in *txnInput) confirm() error {
	if !in.skipped {
		return nil
	}
	in.warnf("The transaction is:\n%s\nSend it? [y/N] ", strings.Join(in.accepted, "\n"))
	reply, _ := bounded.ReadLine(in.lines, bounded.ReplyBytes) // a read error counts as "no"
	if !cli.IsYes(reply) {
		return cli.Failf(cli.ExitInvalidInput, "the transaction was not sent")
	}
	return nil
}

// parseRequest parses one line as a get, put or del command.
func parseRequest(p *program, line string) (op clientv3.Op, err error) {
	if txnsyntax.HasOpenQuote(line) {
		return op, cli.Failf(cli.ExitInvalidInput, "unterminated quote: %s", line)
	}
	words, err := txnsyntax.SplitWords(line)
	if err != nil {
		return op, cli.Fail(cli.ExitInvalidInput, err)
	}
	if len(words) < 2 {
		return op, cli.Failf(cli.ExitInvalidInput, "invalid txn compare request: %s", line)
	}
	var (
		get getOptions
		put putOptions
		del delOptions
	)
	parsed, outcome := false, error(nil)
	subcommand := func(name string, bind func(*cobra.Command), request func(args []string) (clientv3.Op, error)) *cobra.Command {
		cmd := &cobra.Command{Use: name, Run: func(_ *cobra.Command, args []string) {
			parsed = true
			op, outcome = request(args)
		}}
		bind(cmd)
		return cmd
	}
	root := &cobra.Command{Use: "txn", SilenceErrors: true, SilenceUsage: true}
	root.AddCommand(
		subcommand("get", get.bind, func(args []string) (clientv3.Op, error) {
			key, opts, err := get.request(args)
			return clientv3.OpGet(key, opts...), err
		}),
		subcommand("put", put.bind, func(args []string) (clientv3.Op, error) {
			// Standard input holds the transaction, never a value.
			key, value, opts, err := put.request(args, strings.NewReader(""), 0)
			return clientv3.OpPut(key, value, opts...), err
		}),
		subcommand("del", del.bind, func(args []string) (clientv3.Op, error) {
			key, opts, err := del.request(args, p.etcdctl)
			return clientv3.OpDelete(key, opts...), err
		}),
	)
	root.SetArgs(words)
	root.SetOut(io.Discard)
	root.SetErr(io.Discard)
	if err := root.Execute(); err != nil || !parsed { // parsed is false if the line asked for help
		return op, cli.Failf(cli.ExitInvalidInput, "invalid txn request: %s", line)
	}
	return op, outcome
}

// parseCompare calls txnsyntax.ParseCompare and adds an exit code and a hint to its error.
func parseCompare(line string) (clientv3.Cmp, error) {
	cmp, err := txnsyntax.ParseCompare(line)
	if _, ok := errors.AsType[txnsyntax.QuotingError](err); ok {
		return cmp, &cli.Error{
			Code: cli.ExitInvalidInput, Err: err,
			Hint: `enclose the key and the value in double quotes, even if the value is a number: mod("key") > "0"`,
		}
	}
	return cmp, withExitCode(cli.ExitInvalidInput, err)
}

type txnView struct{ *pb.TxnResponse }

// parts returns a view for each response in the branch that ran. The entry for a nested transaction
// is nil, because the command line cannot request one.
func (v txnView) parts() []view {
	parts := make([]view, len(v.GetResponses()))
	for i, r := range v.GetResponses() {
		switch r := r.GetResponse().(type) {
		case *pb.ResponseOp_ResponseRange:
			parts[i] = getView{RangeResponse: r.ResponseRange}
		case *pb.ResponseOp_ResponsePut:
			parts[i] = putView{r.ResponsePut}
		case *pb.ResponseOp_ResponseDeleteRange:
			parts[i] = delView{r.ResponseDeleteRange}
		}
	}
	return parts
}

func (v txnView) simple(out *outputBuffer) {
	if v.GetSucceeded() {
		out.line("SUCCESS")
	} else {
		out.line("FAILURE")
	}
	for i, part := range v.parts() {
		out.line()
		if part == nil {
			out.linef("unexpected response %+v", v.GetResponses()[i])
			continue
		}
		part.simple(out)
	}
}

func (v txnView) fields(out *outputBuffer) {
	out.header(v.GetHeader())
	out.line(`"Succeeded" :`, v.GetSucceeded())
	for i, part := range v.parts() {
		if part == nil {
			out.linef(`"Unknown" : %q`, fmt.Sprintf("%+v", v.GetResponses()[i].GetResponse()))
			continue
		}
		part.(fieldsView).fields(out)
	}
}

// json defines its own types, because the generated ones would be encoded with Go field names
// instead of the API's names.
func (v txnView) json(bool) any {
	type named struct {
		Range  *pb.RangeResponse       `json:"response_range,omitempty"`
		Put    *pb.PutResponse         `json:"response_put,omitempty"`
		Delete *pb.DeleteRangeResponse `json:"response_delete_range,omitempty"`
	}
	type part struct {
		Response named `json:"Response"`
	}
	whole := struct {
		Header    *pb.ResponseHeader `json:"header,omitempty"`
		Succeeded bool               `json:"succeeded,omitempty"`
		Responses []part             `json:"responses,omitempty"`
	}{Header: v.GetHeader(), Succeeded: v.GetSucceeded()}
	for _, r := range v.GetResponses() {
		whole.Responses = append(whole.Responses, part{named{r.GetResponseRange(), r.GetResponsePut(), r.GetResponseDeleteRange()}})
	}
	return whole
}
