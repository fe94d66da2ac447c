package ui

import "testing"

func TestAdministratorSeesUsageByCaller(t *testing.T) {
	t.Parallel()
	b := newTab(t)
	m := start(t)
	m.enableUsers()
	m.kvctl("lease grant 600")
	b.open(m.page)
	b.signIn("root", "rootsecret")
	b.press("Usage")
	b.sees("#usage", "Caller Calls/s In/s Out/s Busy/s Connections Watches Leases Memory", "user root", "ms 0 0 1 0 B", "host 127.0.0.1")
	b.checkAccessible("usage")
}
