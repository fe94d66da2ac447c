package daemon

import (
	"errors"
	"strings"
	"testing"

	"kvd/internal/transport/listen"
)

func TestMissingAddressErrorListsTheHostsAddresses(t *testing.T) {
	const absent = "--listen-peer-urls=http://203.0.113.7:2380" // reserved for documentation
	err := run(t, Inputs{Config: configured(t, append(flags(t.TempDir()), absent)...)}).wait(t)
	if err == nil || !strings.Contains(err.Error(), listen.DescribeHost()+"; if its address has changed") {
		t.Errorf("it ends with %v", err)
	}
	if refused := (*ConfigError)(nil); errors.As(err, &refused) {
		t.Error("systemd would not try again when the address has come")
	}
}
