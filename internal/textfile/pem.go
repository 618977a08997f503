package textfile

import (
	"bytes"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"encoding/asn1"
	"encoding/pem"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"strings"
)

const certificateBlock = "CERTIFICATE"

// keyParsers has a parser for each type of PEM block with a private key.
var keyParsers = map[string]func(der []byte) (any, error){
	"PRIVATE KEY":     x509.ParsePKCS8PrivateKey,
	"EC PRIVATE KEY":  func(der []byte) (any, error) { return x509.ParseECPrivateKey(der) },
	"RSA PRIVATE KEY": func(der []byte) (any, error) { return x509.ParsePKCS1PrivateKey(der) },
}

var (
	errEncryptedKey = errors.New("the private key is encrypted with a passphrase: " +
		"write a copy without one with `(umask 077; openssl pkey -in FILE -out NEW_FILE)`")
	errOtherDER = errors.New("the file is binary (DER), but neither a certificate nor a private key without a passphrase: convert it to PEM " +
		"with `openssl pkcs12` (.p12, .pfx), `openssl pkcs7 -print_certs` (.p7b) or `openssl pkey` (an encrypted key)")
	errJavaKeystore = errors.New("the file is a Java keystore: convert it with `keytool -importkeystore " +
		"-srckeystore FILE -destkeystore NEW.p12 -deststoretype PKCS12`, and that to PEM with `openssl pkcs12`")
	errExplicitCurve = errors.New("the key has the parameters of its curve, and TLS needs the curve's name: " +
		"convert the private key with `(umask 077; openssl ec -in FILE -param_enc named_curve -out NEW_FILE)`. " +
		"A certificate that has the parameters must be issued again for NEW_FILE")
)

// primeField is an object identifier in the explicit parameters of a curve (RFC 3279, 2.3.5).
var primeField = []byte("\x06\x07\x2a\x86\x48\xce\x3d\x01\x01")

// converters has the command that takes the certificates out of each type of PEM block. A TRUSTED
// CERTIFICATE is not simply read, since it can also say that the certificate must not be trusted.
var converters = map[string]string{
	"TRUSTED CERTIFICATE": "openssl x509",
	"PKCS7":               "openssl pkcs7 -print_certs",
}

// ReadPEM returns the certificates or the key in a file, as PEM does.
func ReadPEM(path string) ([]byte, error) { return read(path, PEM) }

// PEM returns data in the form that encoding/pem reads. data is a text for Decode, whose blocks may
// be indented, have empty lines, or be on one line. Or it is certificates or a private key in DER.
// Either may be encoded in base64, as in a Kubernetes Secret.
func PEM(data []byte) ([]byte, error) {
	if bytes.HasPrefix(data, []byte("\xfe\xed\xfe\xed")) || bytes.HasPrefix(data, []byte("\xce\xce\xce\xce")) {
		return nil, errJavaKeystore
	}
	if certificates, err := x509.ParseCertificates(data); err == nil {
		var text []byte
		for _, c := range certificates {
			text = append(text, pem.EncodeToMemory(&pem.Block{Type: certificateBlock, Bytes: c.Raw})...)
		}
		return text, nil
	}
	if IsDER(data) {
		for kind, parse := range keyParsers {
			if _, err := parse(data); err == nil {
				return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: data}), nil
			}
		}
		if bytes.Contains(data, primeField) {
			return nil, errExplicitCurve
		}
		return nil, errOtherDER
	}
	decoded, err := Decode(data)
	if err != nil {
		return nil, err
	}
	defer clear(decoded)
	if !bytes.Contains(decoded, []byte("-----")) {
		inner, _ := Base64(decoded) // nil for other text
		defer clear(inner)
		if text, _ := PEM(inner); bytes.Contains(text, []byte("-----BEGIN ")) {
			return text, nil
		}
	}
	for kind, command := range converters {
		if bytes.Contains(decoded, []byte("-----BEGIN "+kind+"-")) && !usableBlock.Match(decoded) {
			return nil, fmt.Errorf("the file has a PEM block of the type %q: convert it with `%s -in FILE -out NEW_FILE`", kind, command)
		}
	}
	return tidyBlocks(decoded), nil
}

var (
	usableBlock  = regexp.MustCompile(`-----BEGIN (CERTIFICATE|[A-Z ]*PRIVATE KEY)-`)
	oneLineBlock = regexp.MustCompile(`^(-----BEGIN [^-]+-----)(.*?)(-----END [^-]+-----)(?:\s|\\n)*`)
)

// tidyBlocks returns a copy of a decoded text, with the lines that encoding/pem expects.
func tidyBlocks(decoded []byte) []byte {
	text, inBlock := make([]byte, 0, 2*len(decoded)), false // growing would leave a copy of a key
	for line := range bytes.Lines(decoded) {
		line = bytes.TrimFunc(line, isBlank)
		for m := oneLineBlock.FindSubmatch(line); m != nil; m = oneLineBlock.FindSubmatch(line) {
			for _, part := range m[1:] {
				for piece := range bytes.SplitSeq(part, []byte(`\n`)) {
					text = append(text, piece...)
				}
				text = append(text, '\n')
			}
			line = line[len(m[0]):]
		}
		// cat joins two lines if the first file has no line end.
		if end, begin, ok := bytes.Cut(line, []byte("-----BEGIN ")); ok && bytes.HasPrefix(end, []byte("-----END ")) {
			text = append(append(text, bytes.TrimFunc(end, isBlank)...), '\n')
			line = append([]byte("-----BEGIN "), begin...)
		}
		if bytes.HasPrefix(line, []byte("-----")) {
			inBlock = bytes.HasPrefix(line, []byte("-----BEGIN "))
		}
		if len(line) > 0 || !inBlock {
			text = append(append(text, line...), '\n')
		}
	}
	return text
}

// IsDER reports whether data is exactly one sequence in DER, and so no text.
func IsDER(data []byte) bool {
	var value asn1.RawValue
	rest, err := asn1.Unmarshal(data, &value)
	return err == nil && len(rest) == 0 && data[0] == 0x30
}

// blocks returns the PEM blocks in data, which is as for PEM.
func blocks(data []byte) (all []*pem.Block, err error) {
	text, err := PEM(data)
	defer clear(text)
	for block, rest := pem.Decode(text); block != nil; block, rest = pem.Decode(rest) {
		all = append(all, block)
	}
	return all, err
}

// missingError says that a file lacks what is wanted, and what the file has instead.
func missingError(wanted string, found []*pem.Block) error {
	if len(found) == 0 {
		return fmt.Errorf("the file has no %s in PEM or DER, or is incomplete", wanted)
	}
	return fmt.Errorf("the file has no %s, but a PEM block of the type %.40q", wanted, found[0].Type)
}

// Certificates returns the certificates in data, which is as for PEM. There is at least one. It
// ignores other blocks, such as a private key.
func Certificates(data []byte) (chain []*x509.Certificate, err error) {
	all, err := blocks(data)
	if err != nil {
		return nil, err
	}
	for n, block := range all {
		if block.Type != certificateBlock {
			continue
		}
		c, err := x509.ParseCertificate(block.Bytes)
		if err != nil && len(chain) == 0 {
			if bytes.Contains(block.Bytes, primeField) {
				return nil, errExplicitCurve
			}
			return nil, fmt.Errorf("PEM block %d is not a valid certificate: copy the file again", n+1)
		}
		if err != nil { // crypto/tls sends the later certificates of a chain without parsing them
			c = &x509.Certificate{Raw: block.Bytes}
		}
		chain = append(chain, c)
	}
	if len(chain) == 0 {
		return nil, missingError("certificate", all)
	}
	return chain, nil
}

// PrivateKey returns the first private key in data, which is as for PEM.
func PrivateKey(data []byte) (crypto.Signer, error) {
	all, err := blocks(data)
	if err != nil {
		return nil, err
	}
	for _, block := range all {
		if !strings.HasSuffix(block.Type, "PRIVATE KEY") {
			continue
		}
		if block.Type == "ENCRYPTED PRIVATE KEY" || strings.Contains(block.Headers["Proc-Type"], "ENCRYPTED") {
			return nil, errEncryptedKey
		}
		for _, parse := range keyParsers { // some tools write the wrong type
			if key, err := parse(block.Bytes); err == nil {
				if signer, ok := key.(crypto.Signer); ok {
					return signer, nil
				}
			}
		}
		if bytes.Contains(block.Bytes, primeField) {
			return nil, errExplicitCurve
		}
		return nil, fmt.Errorf("the PEM block of the type %.40q is damaged, or no key for TLS: that needs RSA, Ed25519, or ECDSA on a curve of NIST", block.Type)
	}
	return nil, missingError("private key", all)
}

// KeyPair returns a private key with its certificate and the CAs above that. The certificates may
// be in either order. Both arguments are as for PEM.
func KeyPair(certificates, key []byte) (tls.Certificate, error) {
	chain, err := Certificates(certificates)
	if err != nil {
		return tls.Certificate{}, err
	}
	signer, err := PrivateKey(key)
	if err != nil {
		return tls.Certificate{}, err
	}
	public, ok := signer.Public().(interface{ Equal(crypto.PublicKey) bool })
	own := slices.IndexFunc(chain, func(c *x509.Certificate) bool { return ok && public.Equal(c.PublicKey) })
	if own < 0 {
		return tls.Certificate{}, errors.New("the private key does not match the certificate")
	}
	slices.Reverse(chain[:own+1])
	pair := tls.Certificate{PrivateKey: signer, Leaf: chain[0]}
	for _, c := range chain {
		pair.Certificate = append(pair.Certificate, c.Raw)
	}
	return pair, nil
}

// ReadKeyPair is KeyPair for two files. Its errors name the files.
func ReadKeyPair(certificateFile, keyFile string) (tls.Certificate, error) {
	certificates, err := ReadPEM(certificateFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	key, err := ReadPEM(keyFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	defer clear(key)
	pair, err := KeyPair(certificates, key)
	if err != nil {
		return pair, fmt.Errorf("%s with %s: %w", certificateFile, keyFile, err)
	}
	return pair, nil
}
