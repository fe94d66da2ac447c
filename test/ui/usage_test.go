package ui

import "testing"

func TestAnAdministratorSeesWhoUsesTheMember(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t)
	m.enableUsers()
	m.kvctl("lease grant 600")
	b.open(m.page)
	b.signIn("root", "rootsecret")
	b.press("Usage")
	b.sees("#usage", "caller calls/s in/s out/s busy/s connections watches leases memory", "user root", "ms 0 0 1 0 B", "host 127.0.0.1")
	b.checkAccessible("usage")
}
