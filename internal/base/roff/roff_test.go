package roff

import "testing"

func TestEscapeProtectsSpecialCharactersAndRequests(t *testing.T) {
	got := Escape(".a-b\\c 'd' `e`\n.f ^~")
	want := `\&.a\-b\ec \(aqd\(aq \(gae\(ga` + "\n" + `\&.f \(ha\(ti`
	if got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
