package bootstrap

import (
	"strings"
	"testing"

	"kvd/internal/state/member"
)

func TestPairingMismatchesOnlyOnEvidence(t *testing.T) {
	empty := member.Position{Index: 3, Revision: 1}
	restored := member.Position{Index: 3, Revision: 1000}
	for name, c := range map[string]struct {
		change func(*Pairing)
		want   string // a part of the error; empty if the files belong together
	}{
		"its own files":      {change: func(*Pairing) {}},
		"no recorded origin": {change: func(p *Pairing) { p.Origins = Origins{} }},
		"no recorded term":   {change: func(p *Pairing) { p.DatabaseTerm = 0 }},
		"a new restore beside an old origin": {change: func(p *Pairing) {
			*p = Pairing{Database: restored, DatabaseTerm: 1, LogTerm: 1, LogStart: 3, LastTerm: 1, Origins: Origins{Origin: empty}}
		}},
		"different terms": {func(p *Pairing) { p.LogTerm = 3 }, "term 2 in the database, but term 3 in the WAL"},
		"a restored database beside an old WAL": {func(p *Pairing) {
			p.Database = restored
			p.DatabaseTerm, p.LogTerm = 1, 1
		}, "would undo the restore"},
		"a restored member beside a complete WAL": {func(p *Pairing) {
			p.Origin = restored
			p.LogStart = 0
		}, "was bootstrapped empty"},
		"a database from elsewhere":    {func(p *Pairing) { p.Database.Revision = 1005 }, "the member began with"},
		"a WAL with another origin":    {func(p *Pairing) { p.LogOrigin.Revision = 2 }, "the WAL began with"},
		"only the WAL knows an origin": {func(p *Pairing) { p.Origins = Origins{LogOrigin: restored} }, "the WAL began with"},
	} {
		p := Pairing{
			Database: member.Position{Index: 20, Revision: 9}, DatabaseTerm: 2,
			LogTerm: 2, LogStart: 10, LastTerm: 3, Origins: Origins{Origin: empty, LogOrigin: empty},
		}
		c.change(&p)
		err := p.Mismatch()
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s: got %v, want %q", name, err, c.want)
		}
	}
}
