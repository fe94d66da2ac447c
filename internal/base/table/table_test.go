package table

import (
	"strings"
	"testing"

	"github.com/olekukonko/tablewriter"
	"github.com/olekukonko/tablewriter/tw"

	"kvd/internal/testkit"
)

// etcdctlTable renders a table as etcdctl does.
func etcdctlTable(t *testing.T, header []string, rows [][]string) string {
	t.Helper()
	var text strings.Builder
	table := tablewriter.NewTable(&text, tablewriter.WithConfig(tablewriter.NewConfigBuilder().WithRowAlignment(tw.AlignRight).Build()))
	table.Header(header)
	for _, row := range rows {
		testkit.Must(t, table.Append(row))
	}
	testkit.Must(t, table.Render())
	return text.String()
}

func TestTablesLookLikeEtcdctls(t *testing.T) {
	for _, c := range []struct {
		header []string
		rows   [][]string
	}{
		{[]string{"endpoint", "ID", "version"}, [][]string{{"http://a:1", "8e9e05c52164694d", "3.7"}, {"x", "", "é日本"}}},
		{[]string{"Is Leader", "RAFT_TERM", "db size", "IN USE", "Peer Addrs"}, [][]string{{"true", " 1 ", "20 kB\nmore\n\nstill", "", ""}, {"", "", "", "", "-"}}},
		{[]string{"hash_revision", "storage version", "percentage not in use", "total keys", "is learner"}, [][]string{{"1", "2", "3", "4", "5"}}},
		{[]string{"a", "name", "evenly", "a long name"}, [][]string{{"wide enough", "12345", "1234567", "ä"}}},
		{[]string{"a", "b"}, [][]string{{"1\n2\n \n3", "x\n\n\ny"}, {"1\n\n3", "x\ny\nz"}}},
		{[]string{"a", "b"}, nil},
		{[]string{"a", "b"}, [][]string{{"", ""}}},
		{nil, [][]string{{"a", "b"}}},
		{nil, nil},
	} {
		var text strings.Builder
		testkit.Must(t, Write(&text, c.header, c.rows))
		if want := etcdctlTable(t, c.header, c.rows); text.String() != want {
			t.Errorf("%q %q:\n%swant\n%s", c.header, c.rows, text.String(), want)
		}
	}
}
