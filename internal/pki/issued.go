package pki

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path/filepath"
	"time"

	"kvd/internal/pki/clientcert"
)

// issuedDirectory holds one record for each client certificate, named after its serial number.
const issuedDirectory = Directory + "/issued"

// issuedRecord is the record of a client certificate. The certificate itself is not stored.
type issuedRecord struct {
	User     string    `json:"user"` // empty if the certificate is known only from a member's revocation list
	Issued   time.Time `json:"made"`
	NotAfter time.Time `json:"ends"`
	Issuer   string    `json:"signer"` // serial number of the issuing CA
	Revoked  bool      `json:"revoked,omitempty"`
}

// id returns the identifier of the CA in issued-certificate records.
func (c *caCert) id() string { return c.cert.SerialNumber.Text(16) }

func (r issuedRecord) period() clientcert.Period {
	return clientcert.Period{Issued: r.Issued, NotAfter: r.NotAfter}
}

// mergeIssued adds records to the local ones. A record only ever gains information (its user, or its
// revocation), so signers converge regardless of the order of merges.
//
// It also revokes every certificate of a revoked key, which covers a renewal that has raced with the revocation, and
// removes the expired records.
func (a *CA) mergeIssued(incoming map[string]issuedRecord) error {
	if len(incoming) == 0 {
		return nil
	}
	a.issuedMu.Lock()
	defer a.issuedMu.Unlock()
	known, err := a.issuedRecords()
	if err != nil {
		return err
	}
	now := a.now()
	merged := maps.Clone(known)
	for serial, record := range incoming {
		if n := clientcert.Serial(serial).Number(); n == nil || n.Text(16) != serial {
			return fmt.Errorf("invalid serial number %q", serial)
		}
		was, isKnown := known[serial]
		isRevoked := was.Revoked || record.Revoked
		if addsUser := record.User != "" && was.User == ""; isKnown && !addsUser {
			record = was
		}
		record.Revoked = isRevoked
		merged[serial] = record
	}
	maps.DeleteFunc(merged, func(_ string, record issuedRecord) bool { return !now.Before(record.NotAfter) })
	revokeByKey(merged)
	stored := maps.Clone(known)
	hasChanged, err := a.writeIssued(stored, merged)
	if err == nil {
		err = a.removeExpired(stored, merged)
	}
	if err != nil {
		clear(stored) // A failed operation may still have changed a file.
	}
	a.issued.Store(&stored)
	if hasChanged {
		a.Wake()
	}
	return err
}

// revokeByKey revokes the records that share their key with a revoked renewable certificate.
func revokeByKey(records map[string]issuedRecord) {
	isRevoked := map[clientcert.KeyID]bool{}
	for serial, record := range records {
		if s := clientcert.Serial(serial); record.Revoked && s.IsRenewable() {
			isRevoked[s.Key()] = true
		}
	}
	for serial, record := range records {
		if isRevoked[clientcert.Serial(serial).Key()] {
			record.Revoked = true
			records[serial] = record
		}
	}
}

// writeIssued writes the wanted records that differ from the stored ones, and updates the map of those.
func (a *CA) writeIssued(stored, wanted map[string]issuedRecord) (hasChanged bool, _ error) {
	for serial, record := range wanted {
		if record == stored[serial] {
			continue
		}
		text, err := json.Marshal(record)
		if err == nil {
			err = a.files.Write(filepath.Join(issuedDirectory, serial), text)
		}
		if err != nil {
			return hasChanged, err
		}
		// Certificates expire by the wall clock, so drop the monotonic readings, as the file does.
		record.Issued = record.Issued.Round(0)
		record.NotAfter = record.NotAfter.Round(0)
		stored[serial] = record
		hasChanged = true
	}
	return hasChanged, nil
}

// removeExpired removes the records that had expired when the newest valid certificate was issued. The local clock
// alone does not decide that, because one that is briefly ahead would erase every record.
//
// A revoked record stays forever, so that its key is never certified again.
func (a *CA) removeExpired(all, valid map[string]issuedRecord) (err error) {
	var lastIssued time.Time
	for _, record := range valid {
		if record.Issued.After(lastIssued) {
			lastIssued = record.Issued
		}
	}
	for serial, record := range all {
		if _, isValid := valid[serial]; !isValid && !record.Revoked && record.NotAfter.Before(lastIssued) {
			err = errors.Join(err, a.files.Remove(filepath.Join(issuedDirectory, serial)))
		}
	}
	return err
}

// unexpired returns the records that have not expired. The times are in UTC, so that the records
// hash to the same value on every host.
func (a *CA) unexpired() (map[string]issuedRecord, error) {
	records, err := a.issuedRecords()
	now := a.now()
	all := make(map[string]issuedRecord, len(records))
	for serial, record := range records {
		if now.Before(record.NotAfter) {
			record.Issued = record.Issued.UTC()
			record.NotAfter = record.NotAfter.UTC()
			all[serial] = record
		}
	}
	return all, err
}

// issuedRecords returns all records, keyed by serial number. The caller must not modify them.
//
// It lists the directory, so that it notices a record that an operator has restored or removed, but reads only the files
// that it does not know yet.
func (a *CA) issuedRecords() (map[string]issuedRecord, error) {
	before := a.issued.Load()
	var known map[string]issuedRecord
	if before != nil {
		known = *before
	}
	all, err := a.readIssued(known)
	if err == nil {
		a.issued.CompareAndSwap(before, &all) // If mergeIssued has run meanwhile, its records are newer.
	}
	return all, err
}

func (a *CA) readIssued(known map[string]issuedRecord) (map[string]issuedRecord, error) {
	dir, err := a.files.Root.Open(issuedDirectory)
	if errors.Is(err, fs.ErrNotExist) {
		return map[string]issuedRecord{}, nil
	}
	if err != nil {
		return nil, err
	}
	defer dir.Close()
	names, err := dir.Readdirnames(0) // In a root, ReadDir would stat every file.
	if err != nil {
		return nil, err
	}
	all := make(map[string]issuedRecord, len(names))
	for _, name := range names {
		if record, isKnown := known[name]; isKnown {
			all[name] = record
			continue
		}
		if filepath.Ext(name) != "" {
			continue // a temporary file
		}
		text, err := a.files.Read(filepath.Join(issuedDirectory, name))
		if errors.Is(err, fs.ErrNotExist) {
			continue // The file was removed concurrently.
		}
		if err != nil {
			return nil, err
		}
		var record issuedRecord
		if err := json.Unmarshal(text, &record); err != nil {
			return nil, fmt.Errorf("cannot read the user and revocation status of the certificate with serial number "+
				"%s; restore %s from a copy, or remove it: %w",
				name, filepath.Join(issuedDirectory, name), err)
		}
		all[name] = record
	}
	return all, nil
}
