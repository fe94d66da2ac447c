package authority

import (
	"crypto"
	"crypto/rand"
	"crypto/sha1"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"time"

	"kvd/internal/member"
)

// KeysFile has all keys of the authority. It is one file, so that each change of them is
// made as a whole or not at all.
const KeysFile = Directory + "/keys"

// keys are an authority's. Of each kind the first signer signs that is not foreign, and all of them
// are trusted.
type keys struct {
	validity         time.Duration // of certificates for members
	step             Step
	migrated         bool // there was a cluster before there was this authority
	plain            bool // that cluster's members spoke plain text, and some do so still
	members, clients []ca
	// externalCert is the file of this host's certificate, if certificates come from elsewhere. There are no
	// signers then.
	externalCert string

	signers Signers
	holders []member.ID // whose hosts are to have the keys, in order
	// generation begins at the time at which the authority was made, so that it is newer than a lost
	// one, and grows with each rotation. revision grows with what else operators change, and
	// appointments with the holders.
	generation, revision, holderChanges int64
}

// newKeys returns the keys of a new authority, without signers.
func newKeys(now time.Time) *keys {
	return &keys{validity: DefaultValidity, signers: Several, generation: now.Unix()}
}

// ca is one certificate that signs others, and its key.
type ca struct {
	cert *x509.Certificate
	key  crypto.Signer // nil: it is sealed, and the secret is not there; or foreign
	// external is an authority whose key is elsewhere or lost. It is trusted as long as somebody shows
	// what it has signed.
	external bool
	// crossSigned is the same certificate, signed by the one before it instead of by itself:
	// whoever trusts only the one before believes this one, too. nil: there was none before.
	crossSigned *x509.Certificate
	// parentChain is the same certificate, signed by an authority of the operator's company, and
	// what leads from there to that one's root. Programs that trust the root believe this one, too.
	// nil: no company has signed it.
	parentChain []*x509.Certificate
}

// keysText is the form of keys in the file.
type keysText struct {
	Validity     string   `json:"life"`
	Step         Step     `json:"step,omitempty"`
	Migrated     bool     `json:"adopted,omitempty"`
	Plain        bool     `json:"plain,omitempty"`
	Members      []caText `json:"members"`
	Clients      []caText `json:"clients"`
	ExternalCert string   `json:"shown,omitempty"`

	Signers       Signers     `json:"signers,omitempty"`
	Holders       []member.ID `json:"holders,omitempty"`
	Generation    int64       `json:"generation,omitempty"`
	Revision      int64       `json:"revision,omitempty"`
	HolderChanges int64       `json:"appointments,omitempty"`
}

// caText is a signer in PEM. Either Key or Sealed has the private key, if it is not Foreign.
type caText struct {
	Certificate string `json:"certificate"`
	External    bool   `json:"foreign,omitempty"`
	Key         string `json:"key,omitempty"`
	Sealed      []byte `json:"sealed,omitempty"`
	CrossSigned string `json:"bridge,omitempty"`
	ParentChain string `json:"company,omitempty"`
}

// Exists reports whether a data directory has the keys of an authority.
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
		step: text.Step, migrated: text.Migrated, plain: text.Plain, externalCert: text.ExternalCert, signers: text.Signers, holders: text.Holders,
		generation: text.Generation, revision: text.Revision, holderChanges: text.HolderChanges,
	}
	if k.validity, err = time.ParseDuration(text.Validity); err != nil || k.validity <= 0 {
		return nil, fmt.Errorf("%s: %q is no life of a certificate", KeysFile, text.Validity)
	}
	for _, kind := range []struct {
		name string
		from []caText
		to   *[]ca
	}{{members, text.Members, &k.members}, {clients, text.Clients, &k.clients}} {
		for _, t := range kind.from {
			s, err := t.parse(secret)
			if err != nil {
				return nil, fmt.Errorf("%s: authority for %s: %w", KeysFile, kind.name, err)
			}
			*kind.to = append(*kind.to, s)
		}
		if len(signing(*kind.to)) == 0 && k.externalCert == "" {
			return nil, fmt.Errorf("%s: no authority for %s", KeysFile, kind.name)
		}
	}
	return k, nil
}

func (t caText) parse(secret []byte) (s ca, err error) {
	if s.cert, err = parseCertificate([]byte(t.Certificate)); err != nil || t.External {
		s.external = t.External
		return s, err
	}
	key := []byte(t.Key)
	if t.Sealed != nil && secret != nil {
		if key, err = unseal(secret, t.Sealed, s.cert); err != nil {
			return s, err
		}
	}
	if len(key) > 0 || t.Sealed == nil {
		if s.key, err = ParseKey(key); err != nil {
			return s, err
		}
	}
	if t.CrossSigned != "" {
		if s.crossSigned, err = parseCertificate([]byte(t.CrossSigned)); err != nil {
			return s, err
		}
	}
	if t.ParentChain != "" {
		s.parentChain, err = parseCertificates([]byte(t.ParentChain))
	}
	return s, err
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

// publicText returns the keys' form in the file without the private keys.
func (k *keys) publicText() *keysText {
	texts := func(all []ca) (list []caText) {
		for _, s := range all {
			t := caText{Certificate: string(encode("CERTIFICATE", s.cert.Raw)), External: s.external, ParentChain: string(encodeAll(s.parentChain))}
			if s.crossSigned != nil {
				t.CrossSigned = string(encode("CERTIFICATE", s.crossSigned.Raw))
			}
			list = append(list, t)
		}
		return list
	}
	return &keysText{
		Validity: k.validity.String(), Step: k.step, Migrated: k.migrated, Plain: k.plain, Members: texts(k.members), Clients: texts(k.clients), ExternalCert: k.externalCert,
		Signers: k.signers, Holders: k.holders, Generation: k.generation, Revision: k.revision, HolderChanges: k.holderChanges,
	}
}

// text returns the keys' form in the file. secret seals the private ones; nil: nothing does.
func (k *keys) text(secret []byte) (*keysText, error) {
	text := k.publicText()
	for _, kind := range []struct {
		from []ca
		to   []caText
	}{{k.members, text.Members}, {k.clients, text.Clients}} {
		for i, s := range kind.from {
			if s.external {
				continue
			}
			der, err := x509.MarshalPKCS8PrivateKey(s.key)
			if err != nil {
				return nil, err
			}
			if key := encode("PRIVATE KEY", der); secret == nil {
				kind.to[i].Key = string(key)
			} else if kind.to[i].Sealed, err = seal(secret, key, s.cert); err != nil {
				return nil, err
			}
		}
	}
	return text, nil
}

// newCA makes a certificate that signs others, and its key. It begins after those of the signers
// before it, by which hosts tell the newer one.
func newCA(name string, now time.Time, before []ca) (s ca, err error) {
	if s.key, _, err = NewKey(); err != nil {
		return s, err
	}
	form := &x509.Certificate{
		SerialNumber: serial(), Subject: pkix.Name{CommonName: fmt.Sprintf("kvd %s %s", name, now.UTC().Format(time.DateOnly))},
		NotBefore: now.Add(-backdating), NotAfter: now.Add(caValidity),
		IsCA: true, BasicConstraintsValid: true, MaxPathLen: 1, // a bridge may be between
		KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}
	for _, b := range before {
		if next := b.cert.NotBefore.Add(time.Second); next.After(form.NotBefore) && next.Before(now) {
			form.NotBefore = next
		}
	}
	if form.SubjectKeyId, err = keyID(s.key.Public()); err != nil {
		return s, err
	}
	der, err := x509.CreateCertificate(rand.Reader, form, form, s.key.Public(), s.key)
	if err != nil {
		return s, err
	}
	s.cert, err = x509.ParseCertificate(der)
	return s, err
}

// keyID names a key by its SHA-1 (RFC 5280, 4.2.1.2), as a company's authority does that signs it. It is
// a name, and proves nothing.
func keyID(key crypto.PublicKey) ([]byte, error) {
	der, err := x509.MarshalPKIXPublicKey(key)
	if err != nil {
		return nil, err
	}
	var info struct {
		Algorithm pkix.AlgorithmIdentifier
		Key       asn1.BitString
	}
	_, err = asn1.Unmarshal(der, &info)
	sum := sha1.Sum(info.Key.Bytes)
	return sum[:], err
}

// sign returns a certificate for a key in PEM.
func (s *ca) sign(form *x509.Certificate, key crypto.PublicKey) ([]byte, error) {
	der, err := x509.CreateCertificate(rand.Reader, form, s.cert, key, s.key)
	return encode("CERTIFICATE", der), err
}

// chain returns what is shown behind a certificate that the first of some signers has signed, in
// PEM. Many programs follow the first certificate that fits and try no other way, so the
// signer's own comes last: who trusts that one needs none of these.
func chain(all []ca) []byte {
	s, before := all[0], ca{}
	if len(all) > 1 {
		before = all[1]
	}
	var bridge []*x509.Certificate
	if s.crossSigned != nil {
		bridge = append(bridge, s.crossSigned)
	}
	bridged, own := slices.Concat(bridge, before.pathToParent()), slices.Concat(s.pathToParent(), []*x509.Certificate{s.cert})
	if !withinPathLen(slices.Concat(bridge, before.parentChain)) {
		return encodeAll(slices.Concat(s.pathToParent(), bridged, []*x509.Certificate{s.cert}))
	}
	return encodeAll(append(bridged, own...))
}

// withinPathLen reports whether the certificates of a way allow as many authorities below them as
// there are.
func withinPathLen(way []*x509.Certificate) bool {
	for i, cert := range way {
		if cert.MaxPathLen >= 0 && cert.MaxPathLen < i {
			return false
		}
	}
	return true
}

// trusted returns the certificates of signers in PEM.
func trusted(all []ca) []byte {
	var certs []*x509.Certificate
	for _, s := range all {
		certs = append(certs, s.cert)
	}
	return encodeAll(certs)
}

// signing returns the signers from the one on that signs now; none: there is none.
func signing(all []ca) []ca {
	at := slices.IndexFunc(all, func(s ca) bool { return !s.external })
	if at < 0 {
		return nil
	}
	return all[at:]
}

// signerOf returns which of the signers has signed a certificate; nil: none of them.
func signerOf(all []ca, cert *x509.Certificate) *ca {
	at := slices.IndexFunc(all, func(s ca) bool { return cert.CheckSignatureFrom(s.cert) == nil })
	if at < 0 {
		return nil
	}
	return &all[at]
}
