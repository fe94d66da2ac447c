package remedy

import "testing"

func TestCommandsFitTheShellAndProseIsLeftAlone(t *testing.T) {
	const prose = "notes on kvctl import.json, `journalctl -u kvd` 100%s"
	r := New(prose, Then, New(Kvctl("top"), Then, KvctlAt("b 1", "defrag")), Then, Remedy(nil), Then,
		Command("kvctl defrag"), Sudo("kvctl ui"), Logs(), State(), ConfigCheck(), CPUQuota(), Option("backup"))
	connected := Shell{Variables: []string{"V=1"}, ClusterFlags: []string{"--endpoints=a"}, CredentialFlags: []string{"--user=u"}}
	const onHost = "|kvctl defrag||sudo kvctl ui||journalctl -u kvd||systemctl status kvd||kvd config check --unit|" +
		"|systemctl show kvd -p CPUQuotaPerSecUSec|backup in kvd.toml"
	const plain = ". |kvctl top|. |kvctl defrag --endpoints='b 1'|. "
	for want, sh := range map[string]Shell{
		plain + onHost: {},
		". |V=1 kvctl --endpoints=a --user=u top|. |env -u V kvctl --user=u defrag --endpoints='b 1'|. " + onHost:                     connected,
		plain + "|kvctl defrag||kvctl ui||podman logs CONTAINER||podman ps -a||kvd config check||podman inspect CONTAINER|KVD_BACKUP": {Supervisor: Podman},
		plain + "|kvctl defrag||kvctl ui||kubectl logs POD||kubectl get pods||kvd config check||kubectl describe pod POD|KVD_BACKUP":  {Supervisor: Kubectl},
	} {
		if got := r.Render(sh, "|"); got != prose+want {
			t.Errorf("got  %s\nwant %s", got, prose+want)
		}
	}
}
