package member

import "testing"

func TestPositionsContradictOnlyIfNoLogContainsBoth(t *testing.T) {
	for name, c := range map[string]struct {
		p, q Position
		want bool
	}{
		"the same":                     {Position{7, 3}, Position{7, 3}, false},
		"no write between":             {Position{7, 3}, Position{90, 3}, false},
		"only writes between":          {Position{7, 3}, Position{17, 13}, false},
		"one has applied nothing":      {Position{0, 1}, Position{9, 1_000_000_004}, false},
		"one entry, two revisions":     {Position{7, 3}, Position{7, 4}, true},
		"more revisions than entries":  {Position{7, 3}, Position{17, 14}, true},
		"the revision would go back":   {Position{3, 1_000_000_004}, Position{50, 8}, true},
		"founded empty, and restored":  {Position{3, 1}, Position{3, 4}, true},
		"restored into more members":   {Position{1, 1}, Position{3, 800}, true},
		"behind a restore, not raised": {Position{3, 800}, Position{1000, 900}, false},
	} {
		if c.p.Contradicts(c.q) != c.want || c.q.Contradicts(c.p) != c.want {
			t.Errorf("%s: %v and %v, want %v", name, c.p, c.q, c.want)
		}
	}
}

func TestOriginDistinguishesHistoriesWithCompatiblePositions(t *testing.T) {
	old := History{Origin: Position{3, 1}, Applied: Position{1000, 900}}
	restored := History{Origin: Position{3, 800}, Applied: Position{20, 810}}
	if old.Applied.Contradicts(restored.Applied) || !old.Contradicts(restored) || !restored.Contradicts(old) {
		t.Errorf("%v and %v count as the same history", old, restored)
	}
	joined := History{Applied: Position{15, 805}}
	if joined.Contradicts(restored) || (History{}).Contradicts(restored) {
		t.Errorf("%v is rejected by %v", joined, restored)
	}
}
