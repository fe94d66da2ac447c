package config

import (
	"strings"
	"testing"
)

func TestClusterWideFlagMatchesHelpText(t *testing.T) {
	for _, s := range sections(&Config{}) {
		for _, o := range s.options {
			if says := strings.Contains(o.help, "the same value on all members"); says != o.is(clusterWide) {
				t.Errorf("%s: its help asks for the same value on all members: %v; it is clusterWide: %v", o.name, says, !says)
			}
		}
	}
}
