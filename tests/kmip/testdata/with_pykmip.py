"""Uses PyKMIP's client in KMIP 1.0 to 1.4, and as TrueNAS and Barbican do.

    with_pykmip.py CONFIG store >stored
    with_pykmip.py CONFIG open <stored

The client has a method for every operation that Tumbler serves, except Add Attribute.
"""
import datetime
import json
import os
import sys
import uuid

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from kmip.core import enums
from kmip.core.factories.attributes import AttributeFactory
from kmip.pie import objects
from kmip.pie.client import ProxyKmipClient
from kmip.pie.exceptions import KmipOperationFailure

AES, RSA = enums.CryptographicAlgorithm.AES, enums.CryptographicAlgorithm.RSA
DER, PASSWORD = serialization.Encoding.DER, enums.SecretDataType.PASSWORD
RETIRED = enums.RevocationReasonCode.CESSATION_OF_OPERATION
stored = {}  # the value of each object that stays


def connect(version=None):
    return ProxyKmipClient(config_file=sys.argv[1], kmip_version=version)


def equal(got, want):
    assert got == want, f"got {got!r}, want {want!r}"


def fails(reason, call, *args):
    try:
        call(*args)
    except KmipOperationFailure as failure:
        return equal(failure.reason, reason)
    raise AssertionError(f"{call.__name__} should fail with {reason}")


def name_attribute(name):
    return AttributeFactory().create_attribute(enums.AttributeType.NAME, name)


def state(client, uid):
    return client.get_attributes(uid, ["State"])[1][0].attribute_value.value


def describe_server(client, minor):
    functions = [enums.QueryFunction.QUERY_OPERATIONS, enums.QueryFunction.QUERY_OBJECTS]
    answer = client.proxy.query(query_functions=functions)
    equal((len(answer.operations), len(answer.object_types)), ([14, 15, 17, 17, 17][minor], 6))
    if minor >= 1:
        equal([v.minor for v in client.proxy.discover_versions().protocol_versions], [4, 3, 2, 1, 0])


def use_symmetric_key(client, minor):
    name, other = str(uuid.uuid4()), str(uuid.uuid4())
    uid = client.create(AES, 256, name=name)
    equal(client.locate(attributes=[name_attribute(name)]), [uid])
    equal(state(client, uid), enums.State.PRE_ACTIVE)
    client.activate(uid)
    key = client.get(uid).value
    equal(len(key), 32)
    if minor in (1, 2):  # PyKMIP cannot read the Digest of 1.0, and some attributes of later versions
        equal(sorted(a.attribute_name.value for a in client.get_attributes(uid)[1]), client.get_attribute_list(uid))
    assert "Digest" in client.get_attribute_list(uid)

    client.modify_attribute(uid, attribute=name_attribute(other))
    equal([client.locate(attributes=[name_attribute(n)]) for n in (name, other)], [[], [uid]])
    client.delete_attribute(uid, attribute_name="Name")
    equal(client.locate(attributes=[name_attribute(other)]), [])

    if minor >= 2:
        cbc = {"cryptographic_algorithm": AES, "block_cipher_mode": enums.BlockCipherMode.CBC, "padding_method": enums.PaddingMethod.PKCS5}
        encrypted, iv = client.encrypt(b"twelve bytes", uid, cbc)
        equal(Cipher(algorithms.AES(key), modes.CBC(iv)).decryptor().update(encrypted), b"twelve bytes\4\4\4\4")
        equal(client.decrypt(encrypted, uid, cbc, iv), b"twelve bytes")

    fails(enums.ResultReason.PERMISSION_DENIED, client.destroy, uid)
    client.revoke(enums.RevocationReasonCode.KEY_COMPROMISE, uid, "lost", 1_700_000_000)
    equal(state(client, uid), enums.State.COMPROMISED)
    client.destroy(uid)
    fails(enums.ResultReason.ITEM_NOT_FOUND, client.get, uid)


def use_key_pair(client, minor):
    """Returns the private key. It reads both keys as Barbican does, whatever their format is."""
    public_uid, private_uid = client.create_key_pair(RSA, 2048)
    public, private = client.get(public_uid), client.get(private_uid)
    stored.update({public_uid: public.value.hex(), private_uid: private.value.hex()})
    equal({(k.cryptographic_algorithm, k.cryptographic_length) for k in (public, private)}, {(RSA, 2048)})
    key = serialization.load_der_private_key(private.value, None)
    equal(serialization.load_der_public_key(public.value).public_numbers(), key.public_key().public_numbers())
    if minor >= 2:
        oaep = {"padding_method": enums.PaddingMethod.OAEP, "hashing_algorithm": enums.HashingAlgorithm.SHA_256}
        client.activate(private_uid)
        encrypted = key.public_key().encrypt(b"a data key", padding.OAEP(padding.MGF1(hashes.SHA256()), hashes.SHA256(), None))
        equal(client.decrypt(encrypted, private_uid, oaep), b"a data key")
    return key


def register_each_type(client, key):
    """Registers the objects in the formats that Barbican uses."""
    name, now = x509.Name.from_rfc4514_string("CN=a test"), datetime.datetime.now()
    certificate = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now).sign(key, hashes.SHA256())
    private = key.private_bytes(DER, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    public = key.public_key().public_bytes(DER, serialization.PublicFormat.SubjectPublicKeyInfo)
    for given in [
        objects.SymmetricKey(AES, 128, os.urandom(16)),
        objects.PrivateKey(RSA, 2048, private, enums.KeyFormatType.PKCS_8),
        objects.PublicKey(RSA, 2048, public, enums.KeyFormatType.X_509),
        objects.X509Certificate(certificate.public_bytes(DER)),
        objects.SecretData(os.urandom(21), PASSWORD),
        objects.OpaqueObject(os.urandom(1001), enums.OpaqueDataType.NONE),
    ]:
        uid = client.register(given)
        stored[uid] = given.value.hex()
        equal(client.get(uid), given)


def replay_barbican():
    """It never activates a key, and so never revokes one."""
    with connect() as client:
        for algorithm, bits in [(AES, 256), (enums.CryptographicAlgorithm.HMAC_SHA256, 256)]:
            uid = client.create(algorithm, bits)
            key = client.get(uid)
            equal((key.cryptographic_algorithm, key.cryptographic_length), (algorithm, bits))
            client.destroy(uid)


def replay_truenas():
    with connect():  # its test of a server
        pass
    with connect() as client:
        uid = client.register(objects.SecretData(b"a passphrase", PASSWORD, name=f"tank-{os.urandom(4).hex()}"))
        client.activate(uid)
        secret = client.get(uid)
        equal((type(secret), secret.value), (objects.SecretData, b"a passphrase"))
        client.revoke(RETIRED, uid)
        client.destroy(uid)


def store():
    for minor in range(5):
        with connect(enums.KMIPVersion[f"KMIP_1_{minor}"]) as client:
            describe_server(client, minor)
            use_symmetric_key(client, minor)
            register_each_type(client, use_key_pair(client, minor))
    replay_barbican()
    replay_truenas()
    json.dump(stored, sys.stdout)


def open_stored():
    values = json.load(sys.stdin)
    equal(len(values), 40)
    with connect() as client:
        for uid, value in values.items():
            equal(client.get(uid).value.hex(), value)


{"store": store, "open": open_stored}[sys.argv[2]]()
