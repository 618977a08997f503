package grep11_test

import (
	"context"
	"os"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"tumbler/api/grep11/wire"
)

func TestTheExampleOfTheDocumentRuns(t *testing.T) {
	f := newFixture(t).reconnected()
	if blob, ciphertext, err := encrypt(t.Context(), f.conn, f.bearer, block); err != nil || len(blob) == 0 || len(ciphertext) != len(block)+8 {
		t.Errorf("got the blob %x, the ciphertext %x and the error %v", blob, ciphertext, err)
	}
	source, err := os.ReadFile("example_test.go")
	document, failed := os.ReadFile("../../docs/use/grep11.md")
	f.check(err, failed)
	if _, example, _ := strings.Cut(string(source), "\n}\n\n"); !strings.Contains(string(document), "```go\n"+example+"```") {
		t.Errorf("docs/use/grep11.md does not have the example\n%s", example)
	}
}

// encrypt generates an AES key, and encrypts with it. Store the blob: it is the only copy of the
// key.
func encrypt(ctx context.Context, conn *grpc.ClientConn, token string, plain []byte) (blob, ciphertext []byte, err error) {
	const aesKeyGen, aesKeyWrapKWP, valueLen = 0x1080, 0x210b, 0x161 // CKM_AES_KEY_GEN, CKM_AES_KEY_WRAP_KWP, CKA_VALUE_LEN
	ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token)

	var key wire.GenerateKeyResponse
	err = conn.Invoke(ctx, "/grep11.Crypto/GenerateKey", &wire.GenerateKeyRequest{
		Mech:     &wire.Mechanism{Mechanism: aesKeyGen},
		Template: map[uint64]*wire.AttributeValue{valueLen: {OneAttr: &wire.AttributeValue_AttributeI{AttributeI: 32}}},
	}, &key)
	if err != nil {
		return nil, nil, err
	}
	var out wire.EncryptSingleResponse
	err = conn.Invoke(ctx, "/grep11.Crypto/EncryptSingle", &wire.EncryptSingleRequest{
		Mech: &wire.Mechanism{Mechanism: aesKeyWrapKWP}, KeyBytes: key.KeyBytes, Plain: plain,
	}, &out)
	return key.KeyBytes, out.Ciphered, err
}
