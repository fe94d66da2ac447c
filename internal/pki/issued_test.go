package pki

import (
	"maps"
	"testing"

	"kvd/internal/testkit"
)

func TestErrorNamesUnreadableIssuedRecord(t *testing.T) {
	f := newFleet(t)
	testkit.Must(t, f.firstHost().Files.Write(issuedDirectory+"/0123abcd", []byte("{")))
	a := f.open()
	_, err := a.revoked()
	wantError(t, err, "restore authority/issued/0123abcd from a copy, or remove it")
	testkit.Must(t, a.files.Remove(issuedDirectory+"/0123abcd"))
	testkit.Value(a.revoked())(t)
}

func TestIssuingAndMonitoringDoNotRereadTheRecords(t *testing.T) {
	f := newFleet(t)
	a := f.open()
	path := issuedDirectory + "/" + f.signRenewable(a, "first").SerialNumber.Text(16)
	intact := testkit.Value(a.files.Read(path))(t)
	testkit.Must(t, a.files.Write(path, []byte("{"))) // Any read of this record now fails.
	f.signRenewable(a, "second")
	if all := testkit.Value(a.Expiries())(t); len(all) != 2 {
		t.Errorf("got %v, want both certificates", all)
	}
	testkit.Must(t, a.files.Write(path, intact))
	if kept, read := testkit.Value(a.unexpired())(t), testkit.Value(f.open().unexpired())(t); !maps.Equal(kept, read) {
		t.Errorf("the records in memory are %v, but those on disk are %v", kept, read)
	}
}

func TestRecordThatAnOperatorHasRestoredCanBeRevoked(t *testing.T) {
	f := newFleet(t)
	running := f.open()
	testkit.Value(running.Expiries())(t)
	cert := f.signRenewable(f.open(), "app")
	testkit.Value(running.Revoke("app"))(t)
	if !testkit.Value(running.revoked())(t).Has(cert) {
		t.Error("the certificate is not revoked")
	}
}
