package config

import (
	"reflect"
	"testing"

	"kvd/internal/replica/bootstrap"
	"kvd/internal/testkit"
)

func TestSeedsAreSortedByName(t *testing.T) {
	initial := testkit.Value(ParseInitialCluster("b=http://127.0.0.1:4,a=http://127.0.0.1:2,b=http://127.0.0.1:3"))(t)
	want := []bootstrap.Seed{
		{Name: "a", PeerURLs: []string{"http://127.0.0.1:2"}},
		{Name: "b", PeerURLs: []string{"http://127.0.0.1:3", "http://127.0.0.1:4"}},
	}
	if got := initial.Seeds(); !reflect.DeepEqual(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
