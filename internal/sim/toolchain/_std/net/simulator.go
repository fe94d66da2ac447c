package net

import (
	"context"
	"runtime"
)

// simulatedHost answers the questions that would otherwise go to DNS and to netlink.
type simulatedHost interface {
	LookupHost(ctx context.Context, name string) ([]string, error)
	Interfaces() []Interface
	InterfaceAddrs(device *Interface) []Addr
}

func simulated() simulatedHost {
	h, _ := runtime.SimKernelOfCaller().(simulatedHost)
	return h
}

func simulatedLookupIPAddr(ctx context.Context, name string) ([]IPAddr, error) {
	found, err := simulated().LookupHost(ctx, name)
	var addrs []IPAddr
	for _, address := range found {
		addrs = append(addrs, IPAddr{IP: ParseIP(address)})
	}
	return addrs, err
}

func simulatedInterfaces(index int) []Interface {
	var found []Interface
	for _, device := range simulated().Interfaces() {
		if index == 0 || index == device.Index {
			found = append(found, device)
		}
	}
	return found
}
