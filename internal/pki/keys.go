package pki

import (
	"cmp"
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"time"

	"kvd/internal/state/member"
)

// KeysFile holds all CA certificates and their keys. Keeping them in one file makes every change
// atomic.
const KeysFile = Directory + "/keys"

// keys is the content of KeysFile: the CAs, the state of their rotation, and the policy.
type keys struct {
	validity         time.Duration // validity period of member certificates
	step             Step
	migrated         bool // the cluster existed before these CAs
	plain            bool // some members still use plaintext peer URLs
	members, clients caList
	// externalCert is the path of this host's certificate if an external CA issues all
	// certificates. Both CA lists are empty in that case.
	externalCert string

	signerPolicy SignerPolicy
	signers      []member.ID // the members that should have the keys, sorted
	// These counters order the versions of the keys. generation starts at the Unix time of
	// creation, which makes new CAs newer than lost ones, and increases with each rotation.
	// revision counts other changes by operators, and signerChanges counts changes to signers.
	generation, revision, signerChanges int64
}

// newKeys returns keys with the default policy and no CAs.
func newKeys(now time.Time) *keys {
	return &keys{validity: DefaultValidity, signerPolicy: Several, generation: now.Unix()}
}

// byPurpose returns both CA lists, keyed by purpose.
func (k *keys) byPurpose() map[string]*caList {
	return map[string]*caList{members: &k.members, clients: &k.clients}
}

// create fills each CA list with the previously trusted CAs and one new CA, and writes KeysFile. It
// does nothing if the file already exists.
func (k *keys) create(files Files, before PreviousTrust, now time.Time) error {
	if Exists(files) {
		return nil
	}
	for purpose, list := range k.byPurpose() {
		if trusted := map[string][]byte{members: before.Members, clients: before.Clients}[purpose]; trusted != nil {
			all, err := parseCertificates(trusted)
			if err != nil {
				return fmt.Errorf("parse the CA certificates that %s trust: %w", purpose, err)
			}
			for _, cert := range all {
				*list = append(*list, caCert{cert: cert, external: true})
			}
		}
		own, err := newCACert(purpose, now, *list)
		if err != nil {
			return err
		}
		*list = append(*list, own)
	}
	return k.write(files)
}

// keysText is the JSON encoding of keys in KeysFile.
type keysText struct {
	Validity     string   `json:"life"`
	Step         Step     `json:"step,omitempty"`
	Migrated     bool     `json:"adopted,omitempty"`
	Plain        bool     `json:"plain,omitempty"`
	Members      []caText `json:"members"`
	Clients      []caText `json:"clients"`
	ExternalCert string   `json:"shown,omitempty"`

	SignerPolicy  SignerPolicy `json:"signers,omitempty"`
	Signers       []member.ID  `json:"holders,omitempty"`
	Generation    int64        `json:"generation,omitempty"`
	Revision      int64        `json:"revision,omitempty"`
	SignerChanges int64        `json:"appointments,omitempty"`
}

// caText is the encoding of a caCert, with certificates in PEM. Unless the CA is external, either
// Key or Sealed holds the private key.
type caText struct {
	Certificate string `json:"certificate"`
	External    bool   `json:"foreign,omitempty"`
	Key         string `json:"key,omitempty"`
	Sealed      []byte `json:"sealed,omitempty"`
	CrossSigned string `json:"bridge,omitempty"`
	ParentChain string `json:"company,omitempty"`
}

// Exists reports whether a data directory contains KeysFile.
func Exists(files Files) bool {
	_, err := files.Root.Stat(KeysFile)
	return !errors.Is(err, fs.ErrNotExist)
}

func readKeys(files Files) (*keys, error) {
	data, err := files.Read(KeysFile)
	if err != nil {
		return nil, err
	}
	var text keysText
	if err := json.Unmarshal(data, &text); err != nil {
		return nil, fmt.Errorf("%s: %w", KeysFile, err)
	}
	return text.keys(files.Secret)
}

func (text *keysText) keys(secret []byte) (k *keys, err error) {
	k = &keys{
		step:          text.Step,
		migrated:      text.Migrated,
		plain:         text.Plain,
		externalCert:  text.ExternalCert,
		signerPolicy:  text.SignerPolicy,
		signers:       text.Signers,
		generation:    text.Generation,
		revision:      text.Revision,
		signerChanges: text.SignerChanges,
	}
	k.validity, err = time.ParseDuration(text.Validity)
	if err != nil || k.validity <= 0 {
		return nil, fmt.Errorf("%s: invalid certificate lifetime %q", KeysFile, text.Validity)
	}
	k.members, err = text.parseCAs(members, text.Members, secret)
	if err != nil {
		return nil, err
	}
	k.clients, err = text.parseCAs(clients, text.Clients, secret)
	return k, err
}

func (text *keysText) parseCAs(purpose string, from []caText, secret []byte) (list caList, err error) {
	for _, t := range from {
		c, err := t.parse(secret)
		if err != nil {
			return nil, fmt.Errorf("%s: %s CA: %w", KeysFile, purpose, err)
		}
		list = append(list, c)
	}
	if list.fromActive() == nil && text.ExternalCert == "" {
		return nil, fmt.Errorf("%s: no CA for %s", KeysFile, purpose)
	}
	return list, nil
}

func (t caText) parse(secret []byte) (c caCert, err error) {
	c.cert, err = parseCertificate([]byte(t.Certificate))
	if err != nil || t.External {
		c.external = t.External
		return c, err
	}
	key := []byte(t.Key)
	if t.Sealed != nil && secret != nil {
		if key, err = unseal(secret, t.Sealed, c.cert); err != nil {
			return c, err
		}
	}
	if len(key) > 0 || t.Sealed == nil {
		c.key, err = ParseKey(key)
		if err != nil {
			return c, err
		}
	}
	if t.CrossSigned != "" {
		c.crossSigned, err = parseCertificate([]byte(t.CrossSigned))
		if err != nil {
			return c, err
		}
	}
	if t.ParentChain != "" {
		c.parentChain, err = parseCertificates([]byte(t.ParentChain))
	}
	return c, err
}

func (k *keys) write(files Files) error {
	text, err := k.text(files.Secret)
	if err != nil {
		return err
	}
	data, err := json.MarshalIndent(text, "", " ")
	if err != nil {
		return err
	}
	return files.Write(KeysFile, data)
}

// publicText returns the encoding without the private keys.
func (k *keys) publicText() *keysText {
	texts := func(all caList) (list []caText) {
		for _, c := range all {
			t := caText{
				Certificate: string(encodeCerts(c.cert)),
				External:    c.external,
				ParentChain: string(encodeCerts(c.parentChain...)),
			}
			if c.crossSigned != nil {
				t.CrossSigned = string(encodeCerts(c.crossSigned))
			}
			list = append(list, t)
		}
		return list
	}
	return &keysText{
		Validity:      k.validity.String(),
		Step:          k.step,
		Migrated:      k.migrated,
		Plain:         k.plain,
		Members:       texts(k.members),
		Clients:       texts(k.clients),
		ExternalCert:  k.externalCert,
		SignerPolicy:  k.signerPolicy,
		Signers:       k.signers,
		Generation:    k.generation,
		Revision:      k.revision,
		SignerChanges: k.signerChanges,
	}
}

// text returns the encoding including the private keys, which are sealed with secret unless it is
// nil.
func (k *keys) text(secret []byte) (*keysText, error) {
	text := k.publicText()
	for _, kind := range []struct {
		from caList
		to   []caText
	}{{k.members, text.Members}, {k.clients, text.Clients}} {
		for i, c := range kind.from {
			if c.external {
				continue
			}
			der, err := x509.MarshalPKCS8PrivateKey(c.key)
			if err != nil {
				return nil, err
			}
			key := encode("PRIVATE KEY", der)
			if secret == nil {
				kind.to[i].Key = string(key)
				continue
			}
			kind.to[i].Sealed, err = seal(secret, key, c.cert)
			if err != nil {
				return nil, err
			}
		}
	}
	return text, nil
}

// version orders the copies of the keys on different signers. The fields are compared in
// declaration order, so a rotation always wins over a concurrent change of another kind. The zero
// value is older than any keys.
type version struct {
	Generation    int64  `json:"generation"`
	Progress      int    `json:"progress"`
	Revision      int64  `json:"revision"`
	SignerChanges int64  `json:"appointments"`
	Sum           string `json:"sum"` // breaks ties between concurrent changes
}

func (v version) compare(other version) int {
	return cmp.Or(
		cmp.Compare(v.Generation, other.Generation),
		cmp.Compare(v.Progress, other.Progress),
		cmp.Compare(v.Revision, other.Revision),
		cmp.Compare(v.SignerChanges, other.SignerChanges),
		cmp.Compare(v.Sum, other.Sum),
	)
}

// version returns the version of the keys. Two signers that have made the same change get the same
// version, whether or not they seal the keys.
func (k *keys) version() version {
	return version{k.generation, k.progress(), k.revision, k.signerChanges, sumOf(k.publicText())}
}

// progress returns a number that increases with each step of a rotation.
func (k *keys) progress() int {
	switch {
	case k.step == Idle:
		return 4
	case k.step != SignNew:
		return 0
	}
	progress := 1
	if len(k.members) == 1 && !k.plain {
		progress++
	}
	if !k.clients[0].external {
		progress++
	}
	return progress
}

// sumOf returns the SHA-256 hash of a value's JSON encoding.
func sumOf(value any) string {
	text, err := json.Marshal(value)
	if err != nil {
		panic(fmt.Sprintf("pki: cannot encode %T as JSON: %v", value, err))
	}
	sum := sha256.Sum256(text)
	return hex.EncodeToString(sum[:])
}
