# Vault's own command, for what it does beyond one request.
set -euo pipefail
token=$VAULT_TOKEN
unset VAULT_TOKEN
vault status | grep -E '^Sealed +false'
vault login -no-print "$token"
vault secrets enable -path="$MOUNT" -description=mine transit
vault secrets list | grep -E "^$MOUNT/ +transit .* mine"
vault transit import "$MOUNT/keys/brought" "$(head -c 32 /dev/urandom | base64)" type=aes256-gcm96
vault list "$MOUNT/keys" | grep -x brought

export VAULT_TOKEN
VAULT_TOKEN=$(vault token create -policy=Reader -ttl=10m -field=token)
vault token renew -increment=20m | grep -E '^token_duration +20m$'
[ "$(vault token capabilities "$MOUNT/keys/brought")" = read ]
ciphertext=$(vault write -field=ciphertext "$MOUNT/encrypt/brought" plaintext=YQ==)
[ "$(vault write -field=plaintext "$MOUNT/decrypt/brought" ciphertext="$ciphertext")" = YQ== ]
(! vault write -f "$MOUNT/keys/other" 2>&1) | grep 'permission denied'
(! vault policy write app - <<<'path "*" {}' 2>&1) | tr '\n' ' ' | grep 'tumbler kms apikey create'
vault token revoke -self
(! vault token lookup 2>&1) | grep 'permission denied'
