package listen

import (
	"net"
	"net/netip"
	"slices"
	"testing"

	"kvd/internal/testkit"
)

func TestInterfaceAddressesAgreeWithNetlink(t *testing.T) {
	all := testkit.Value(InterfaceAddresses())(t)
	for _, device := range testkit.Value(net.Interfaces())(t) {
		var want []netip.Addr
		for _, a := range testkit.Value(device.Addrs())(t) {
			address := netip.MustParsePrefix(a.String()).Addr()
			// An IPv6 address may be temporary, which package net does not tell.
			if address.IsGlobalUnicast() && (address.Is4() || slices.Contains(all[device.Name], address)) {
				want = append(want, address)
			}
		}
		got := slices.SortedFunc(slices.Values(all[device.Name]), netip.Addr.Compare)
		slices.SortFunc(want, netip.Addr.Compare)
		if !slices.Equal(got, want) {
			t.Errorf("%s has %v, want %v", device.Name, got, want)
		}
	}
}
