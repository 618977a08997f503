"""Calls a mount with the methods of hvac."""

import os

import hvac

mount = os.environ["MOUNT"]
client = hvac.Client(url=os.environ["VAULT_ADDR"], verify=os.environ["VAULT_CACERT"])
assert client.is_authenticated() and not client.sys.is_sealed() and client.sys.is_initialized()
assert client.sys.read_health_status().status_code == 200
client.sys.enable_secrets_engine("transit", path=mount)
assert client.sys.list_mounted_secrets_engines()["data"][mount + "/"]["type"] == "transit"


def call(method, **arguments):
    answer = getattr(client.secrets.transit, method)(mount_point=mount, **arguments)
    return answer["data"] if isinstance(answer, dict) else None


assert call("create_key", name="k", exportable=True, allow_plaintext_backup=True)["type"] == "aes256-gcm96"
old = call("encrypt_data", name="k", plaintext="YQ==")["ciphertext"]
assert call("rotate_key", name="k")["latest_version"] == 2
new = call("rewrap_data", name="k", ciphertext=old)["ciphertext"]
call("update_key_configuration", name="k", min_decryption_version=2, deletion_allowed=True)
call("update_key_configuration", name="k", min_encryption_version=2)
call("trim_key", name="k", min_version=2)
assert call("read_key", name="k")["min_available_version"] == 2
assert list(call("export_key", name="k", key_type="encryption-key")["keys"]) == ["2"]
call("restore_key", name="copy", backup=call("backup_key", name="k")["backup"])
assert call("decrypt_data", name="copy", ciphertext=new)["plaintext"] == "YQ=="
try:
    call("decrypt_data", name="k", ciphertext=old)
    raise AssertionError("a trimmed version decrypts")
except hvac.exceptions.InvalidRequest:
    pass

data_key = call("generate_data_key", name="k", key_type="plaintext")
assert call("decrypt_data", name="k", ciphertext=data_key["ciphertext"])["plaintext"] == data_key["plaintext"]
assert len(call("generate_random_bytes", n_bytes=8, output_format="hex")["random_bytes"]) == 16
assert call("hash_data", hash_input="YQ==", algorithm="sha2-256")["sum"].startswith("ca978112")
hmac = call("generate_hmac", name="k", hash_input="YQ==", algorithm="sha2-512")["hmac"]
assert call("verify_signed_data", name="k", hash_input="YQ==", hmac=hmac, hash_algorithm="sha2-512")["valid"]
call("create_key", name="s", key_type="ecdsa-p256")
signature = call("sign_data", name="s", hash_input="YQ==")["signature"]
assert call("verify_signed_data", name="s", hash_input="YQ==", signature=signature)["valid"]
assert not call("verify_signed_data", name="s", hash_input="Yg==", signature=signature)["valid"]
call("delete_key", name="k")
assert call("list_keys")["keys"] == ["copy", "s"]

client.token = client.auth.token.create(ttl="5m")["auth"]["client_token"]
assert client.auth.token.renew_self(increment="10m")["auth"]["lease_duration"] == 600
client.auth.token.revoke_self()
assert not client.is_authenticated()
