package grep11

import (
	"cmp"

	"tumbler/api/grep11/wire"
	ck "tumbler/cryptoki"
	"tumbler/kms"
)

// An operation has three forms: Init and then one call with all data; Init, any number of Updates,
// and Final; or a single call.

func digestMethods() []method {
	return []method{
		inUnit("DigestInit", kms.ActionDigest, func(u unit, in *wire.DigestInitRequest) (*wire.DigestInitResponse, error) {
			state, _, err := u.Begin(ck.Digest, in.Mech.Cryptoki(), nil, nil)
			return &wire.DigestInitResponse{State: state}, err
		}),
		inUnit("Digest", kms.ActionDigest, func(u unit, in *wire.DigestRequest) (*wire.DigestResponse, error) {
			out, err := u.Finish(ck.Digest, in.State, in.Data, nil)
			return &wire.DigestResponse{Digest: out}, err
		}),
		inUnit("DigestUpdate", kms.ActionDigest, func(u unit, in *wire.DigestUpdateRequest) (*wire.DigestUpdateResponse, error) {
			state, _, err := u.Update(ck.Digest, in.State, in.Data)
			return &wire.DigestUpdateResponse{State: state}, err
		}),
		inUnit("DigestFinal", kms.ActionDigest, func(u unit, in *wire.DigestFinalRequest) (*wire.DigestFinalResponse, error) {
			out, err := u.Finish(ck.Digest, in.State, nil, nil)
			return &wire.DigestFinalResponse{Digest: out}, err
		}),
		inUnit("DigestSingle", kms.ActionDigest, func(u unit, in *wire.DigestSingleRequest) (*wire.DigestSingleResponse, error) {
			out, err := u.Single(ck.Digest, in.Mech.Cryptoki(), nil, in.Data, nil)
			return &wire.DigestSingleResponse{Digest: out}, err
		}),
		inUnit("DigestKey", kms.ActionDigest, func(u unit, in *wire.DigestKeyRequest) (*wire.DigestKeyResponse, error) {
			state, err := u.DigestKey(in.State, u.key(in.KeyBytes, in.Key))
			return &wire.DigestKeyResponse{State: state}, err
		}),
	}
}

func cipherMethods() []method {
	return []method{
		inUnit("EncryptInit", kms.ActionEncrypt, func(u unit, in *wire.EncryptInitRequest) (*wire.EncryptInitResponse, error) {
			state, _, err := u.Begin(ck.Encrypt, in.Mech.Cryptoki(), u.key(in.KeyBytes, in.Key), nil)
			return &wire.EncryptInitResponse{State: state}, err
		}),
		inUnit("Encrypt", kms.ActionEncrypt, func(u unit, in *wire.EncryptRequest) (*wire.EncryptResponse, error) {
			out, err := u.Finish(ck.Encrypt, in.State, in.Plain, nil)
			return &wire.EncryptResponse{Ciphered: out}, err
		}),
		inUnit("EncryptUpdate", kms.ActionEncrypt, func(u unit, in *wire.EncryptUpdateRequest) (*wire.EncryptUpdateResponse, error) {
			state, out, err := u.Update(ck.Encrypt, in.State, in.Plain)
			return &wire.EncryptUpdateResponse{State: state, Ciphered: out}, err
		}),
		inUnit("EncryptFinal", kms.ActionEncrypt, func(u unit, in *wire.EncryptFinalRequest) (*wire.EncryptFinalResponse, error) {
			out, err := u.Finish(ck.Encrypt, in.State, nil, nil)
			return &wire.EncryptFinalResponse{Ciphered: out}, err
		}),
		inUnit("EncryptSingle", kms.ActionEncrypt, func(u unit, in *wire.EncryptSingleRequest) (*wire.EncryptSingleResponse, error) {
			out, err := u.Single(ck.Encrypt, in.Mech.Cryptoki(), u.key(in.KeyBytes, in.Key), in.Plain, nil)
			return &wire.EncryptSingleResponse{Ciphered: out}, err
		}),
		inUnit("DecryptInit", kms.ActionDecrypt, func(u unit, in *wire.DecryptInitRequest) (*wire.DecryptInitResponse, error) {
			state, _, err := u.Begin(ck.Decrypt, in.Mech.Cryptoki(), u.key(in.KeyBytes, in.Key), nil)
			return &wire.DecryptInitResponse{State: state}, err
		}),
		inUnit("Decrypt", kms.ActionDecrypt, func(u unit, in *wire.DecryptRequest) (*wire.DecryptResponse, error) {
			out, err := u.Finish(ck.Decrypt, in.State, in.Ciphered, nil)
			return &wire.DecryptResponse{Plain: out}, err
		}),
		inUnit("DecryptUpdate", kms.ActionDecrypt, func(u unit, in *wire.DecryptUpdateRequest) (*wire.DecryptUpdateResponse, error) {
			state, out, err := u.Update(ck.Decrypt, in.State, in.Ciphered)
			return &wire.DecryptUpdateResponse{State: state, Plain: out}, err
		}),
		inUnit("DecryptFinal", kms.ActionDecrypt, func(u unit, in *wire.DecryptFinalRequest) (*wire.DecryptFinalResponse, error) {
			out, err := u.Finish(ck.Decrypt, in.State, nil, nil)
			return &wire.DecryptFinalResponse{Plain: out}, err
		}),
		inUnit("DecryptSingle", kms.ActionDecrypt, func(u unit, in *wire.DecryptSingleRequest) (*wire.DecryptSingleResponse, error) {
			out, err := u.Single(ck.Decrypt, in.Mech.Cryptoki(), u.key(in.KeyBytes, in.Key), in.Ciphered, nil)
			return &wire.DecryptSingleResponse{Plain: out}, err
		}),
		inUnit("ReencryptSingle", kms.ActionReencrypt, func(u unit, in *wire.ReencryptSingleRequest) (*wire.ReencryptSingleResponse, error) {
			if err := cmp.Or(checkParameter(in.DecMech), checkParameter(in.EncMech)); err != nil {
				return nil, err
			}
			out, err := u.Reencrypt(in.DecMech.Cryptoki(), in.EncMech.Cryptoki(), u.key(nil, in.DecKey), u.key(nil, in.EncKey), in.Ciphered)
			return &wire.ReencryptSingleResponse{Reciphered: out}, err
		}),
	}
}

func signatureMethods() []method {
	return []method{
		inUnit("SignInit", kms.ActionSign, func(u unit, in *wire.SignInitRequest) (*wire.SignInitResponse, error) {
			state, _, err := u.Begin(ck.Sign, in.Mech.Cryptoki(), u.key(in.PrivKeyBytes, in.PrivKey), nil)
			return &wire.SignInitResponse{State: state}, err
		}),
		inUnit("Sign", kms.ActionSign, func(u unit, in *wire.SignRequest) (*wire.SignResponse, error) {
			out, err := u.Finish(ck.Sign, in.State, in.Data, nil)
			return &wire.SignResponse{Signature: out}, err
		}),
		inUnit("SignUpdate", kms.ActionSign, func(u unit, in *wire.SignUpdateRequest) (*wire.SignUpdateResponse, error) {
			state, _, err := u.Update(ck.Sign, in.State, in.Data)
			return &wire.SignUpdateResponse{State: state}, err
		}),
		inUnit("SignFinal", kms.ActionSign, func(u unit, in *wire.SignFinalRequest) (*wire.SignFinalResponse, error) {
			out, err := u.Finish(ck.Sign, in.State, nil, nil)
			return &wire.SignFinalResponse{Signature: out}, err
		}),
		inUnit("SignSingle", kms.ActionSign, func(u unit, in *wire.SignSingleRequest) (*wire.SignSingleResponse, error) {
			out, err := u.Single(ck.Sign, in.Mech.Cryptoki(), u.key(in.PrivKeyBytes, in.PrivKey), in.Data, nil)
			return &wire.SignSingleResponse{Signature: out}, err
		}),
		inUnit("VerifyInit", kms.ActionVerify, func(u unit, in *wire.VerifyInitRequest) (*wire.VerifyInitResponse, error) {
			state, _, err := u.Begin(ck.Verify, in.Mech.Cryptoki(), u.key(in.PubKeyBytes, in.PubKey), nil)
			return &wire.VerifyInitResponse{State: state}, err
		}),
		inUnit("Verify", kms.ActionVerify, func(u unit, in *wire.VerifyRequest) (*wire.VerifyResponse, error) {
			_, err := u.Finish(ck.Verify, in.State, in.Data, in.Signature)
			return &wire.VerifyResponse{}, err
		}),
		inUnit("VerifyUpdate", kms.ActionVerify, func(u unit, in *wire.VerifyUpdateRequest) (*wire.VerifyUpdateResponse, error) {
			state, _, err := u.Update(ck.Verify, in.State, in.Data)
			return &wire.VerifyUpdateResponse{State: state}, err
		}),
		inUnit("VerifyFinal", kms.ActionVerify, func(u unit, in *wire.VerifyFinalRequest) (*wire.VerifyFinalResponse, error) {
			_, err := u.Finish(ck.Verify, in.State, nil, in.Signature)
			return &wire.VerifyFinalResponse{}, err
		}),
		inUnit("VerifySingle", kms.ActionVerify, func(u unit, in *wire.VerifySingleRequest) (*wire.VerifySingleResponse, error) {
			_, err := u.Single(ck.Verify, in.Mech.Cryptoki(), u.key(in.PubKeyBytes, in.PubKey), in.Data, in.Signature)
			return &wire.VerifySingleResponse{}, err
		}),
	}
}
