package oracle

import "testing"

// The functions in this file mark tests and do nothing at run time. The script
// tools/marked-tests finds the calls in the source and builds the pattern for
// "go test -run". A call must therefore be on a line of its own, directly in
// the body of a top-level test.

// AlsoViaProxy marks a test of the client API that must also pass with a proxy
// in front of each kvd member. The step compat/proxy repeats the marked tests with
// a plain proxy, and compat/caching-proxy with a caching proxy.
//
// Do not mark a test that inspects the member itself, such as its metrics,
// files, peers or TLS settings.
func AlsoViaProxy(testing.TB) {}

// AlsoViaLeasingProxy marks a test that the step compat/leasing-proxy repeats with a
// leasing proxy in front of each kvd member.
//
// Do not mark a test that counts revisions or leases, because a leasing proxy
// writes keys and holds a lease of its own.
func AlsoViaLeasingProxy(testing.TB) {}
