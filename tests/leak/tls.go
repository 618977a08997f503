package leak

import (
	"bufio"
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/sha256"
	"crypto/sha512"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"io"
	"strings"
)

// keyLog has the secrets of TLS connections, by the client's random bytes and by label, as in an
// NSS key log (SSLKEYLOGFILE).
type keyLog map[[32]byte]map[string][]byte

// parse reads a key log, and adds its secrets.
func (k keyLog) parse(r io.Reader) error {
	lines := bufio.NewScanner(r)
	for lines.Scan() {
		fields := strings.Fields(lines.Text())
		if len(fields) != 3 {
			return fmt.Errorf("a line of the key log has %d words, not 3", len(fields))
		}
		random, err := hex.DecodeString(fields[1])
		if err != nil || len(random) != 32 {
			return errors.New("a line of the key log has no valid client random")
		}
		secret, err := hex.DecodeString(fields[2])
		if err != nil {
			return fmt.Errorf("decoding a secret in the key log: %w", err)
		}
		if k[[32]byte(random)] == nil {
			k[[32]byte(random)] = map[string][]byte{}
		}
		k[[32]byte(random)][fields[0]] = secret
	}
	return lines.Err()
}

// The content types of TLS 1.3 records (RFC 8446, section 5.1).
const (
	recordHandshake   = 22
	recordApplication = 23
)

// records splits a stream into TLS records. Each record has a header of 5 bytes, and its first byte
// is the content type. records omits an incomplete record at the end.
func records(stream []byte) (list [][]byte) {
	for len(stream) >= 5 {
		n := 5 + int(binary.BigEndian.Uint16(stream[3:]))
		if len(stream) < n {
			break
		}
		list = append(list, stream[:n])
		stream = stream[n:]
	}
	return list
}

// helloBody returns the ClientHello (kind 1) or ServerHello (kind 2) in the first record, from its
// random bytes on. It returns nil if the first record has no such message.
func helloBody(list [][]byte, kind byte) []byte {
	const head = 5 + 4 + 2 // record header; type and length; version
	if len(list) == 0 || list[0][0] != recordHandshake || len(list[0]) < head+32 || list[0][5] != kind {
		return nil
	}
	return list[0][head:]
}

// suite returns the hash function and the key size (in bytes) of the cipher suite that a
// ServerHello selects.
func suite(serverHello []byte) (newHash func() hash.Hash, keySize int, err error) {
	session := 32 + 1
	if len(serverHello) > 32 {
		session += int(serverHello[32])
	}
	if len(serverHello) < session+2 {
		return nil, 0, errors.New("the ServerHello is incomplete")
	}
	switch id := binary.BigEndian.Uint16(serverHello[session:]); id {
	case 0x1301: // TLS_AES_128_GCM_SHA256
		return sha256.New, 16, nil
	case 0x1302: // TLS_AES_256_GCM_SHA384
		return sha512.New384, 32, nil
	default:
		return nil, 0, fmt.Errorf("this test cannot decrypt cipher suite %#x", id)
	}
}

// decryptedConn has the decrypted content of a TLS connection.
type decryptedConn struct {
	fromClient, fromServer []byte // application data
	handshake              []byte // encrypted handshake messages of both ends, with their certificates
}

// decrypt decrypts a recorded connection. in is what the server received, and out what it sent. It
// returns an error if a record is missing before another one, but does not notice that records at
// the end are missing. It returns errNoTLS if the recording does not begin with a TLS handshake.
func (k keyLog) decrypt(in, out []byte) (o decryptedConn, err error) {
	fromClient, fromServer := records(in), records(out)
	client, server := helloBody(fromClient, 1), helloBody(fromServer, 2)
	if client == nil || server == nil {
		return o, errNoTLS
	}
	secrets := k[[32]byte(client)]
	newHash, keySize, err := suite(server)
	if err != nil {
		return o, err
	}
	for _, end := range []struct {
		name    string
		records [][]byte
		into    *[]byte
	}{{"CLIENT", fromClient, &o.fromClient}, {"SERVER", fromServer, &o.fromServer}} {
		d := &recordDecrypter{newHash: newHash, keySize: keySize, next: [][]byte{
			secrets[end.name+"_HANDSHAKE_TRAFFIC_SECRET"], secrets[end.name+"_TRAFFIC_SECRET_0"],
		}}
		for i, r := range end.records {
			if r[0] != recordApplication {
				continue
			}
			kind, plain, err := d.decrypt(r)
			if err != nil {
				return o, fmt.Errorf("decrypting record %d from the %s: %w", i, strings.ToLower(end.name), err)
			}
			if kind == recordApplication {
				*end.into = append(*end.into, plain...)
			} else {
				o.handshake = append(o.handshake, plain...)
			}
		}
	}
	return o, nil
}

var errNoTLS = errors.New("the recording does not begin with a TLS handshake")

// recordDecrypter decrypts the records that one end sent, in their order.
type recordDecrypter struct {
	newHash func() hash.Hash
	keySize int
	next    [][]byte    // secrets for later records
	secret  []byte      // secret of the current keys
	aead    cipher.AEAD // with the current key
	iv      []byte
	count   uint64 // number of records that were decrypted with the current key
}

// decrypt decrypts a record with the current key. If that fails, it tries the keys of the next
// secrets.
func (d *recordDecrypter) decrypt(r []byte) (kind byte, plain []byte, err error) {
	for {
		if d.aead != nil {
			nonce := append([]byte(nil), d.iv...)
			for i := range 8 {
				nonce[len(nonce)-1-i] ^= byte(d.count >> (8 * i))
			}
			if plain, err = d.aead.Open(nil, nonce, r[5:], r[:5]); err == nil {
				d.count++
				break
			}
		}
		if err := d.useNextSecret(); err != nil {
			return 0, nil, err
		}
	}
	for len(plain) > 0 && plain[len(plain)-1] == 0 { // padding
		plain = plain[:len(plain)-1]
	}
	if len(plain) == 0 {
		return 0, nil, errors.New("the record has only padding")
	}
	return plain[len(plain)-1], plain[:len(plain)-1], nil
}

// useNextSecret derives the key and the IV from the next secret. The last secret is for application
// data, because Go never updates keys (RFC 8446, section 4.6.3).
func (d *recordDecrypter) useNextSecret() error {
	if len(d.next) == 0 {
		return errors.New("no key of the connection decrypts the record")
	}
	d.secret, d.next = d.next[0], d.next[1:]
	if len(d.secret) == 0 {
		return errors.New("the key log has no secret for the record")
	}
	key, err := d.expandLabel("key", d.keySize)
	if err != nil {
		return err
	}
	if d.iv, err = d.expandLabel("iv", 12); err != nil {
		return err
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return err
	}
	d.aead, err = cipher.NewGCM(block)
	d.count = 0
	return err
}

// expandLabel returns size bytes of HKDF-Expand-Label (RFC 8446, section 7.1).
func (d *recordDecrypter) expandLabel(label string, size int) ([]byte, error) {
	info := binary.BigEndian.AppendUint16(nil, uint16(size))
	info = append(info, byte(len("tls13 ")+len(label)))
	info = append(info, "tls13 "+label+"\x00"...)
	return hkdf.Expand(d.newHash, d.secret, string(info), size)
}
