# The keys and the rules that the README of sops makes.
set -euo pipefail
vault secrets enable -path="$MOUNT" transit
vault write "$MOUNT/keys/firstkey" type=rsa-4096
vault write "$MOUNT/keys/secondkey" type=rsa-2048
vault write "$MOUNT/keys/thirdkey" type=chacha20-poly1305
keys=$VAULT_ADDR/v1/$MOUNT/keys
echo 'password: correct horse' >plain.yaml
sops encrypt --hc-vault-transit "$keys/firstkey" plain.yaml >first.yaml
cat >.sops.yaml <<END
creation_rules:
  - path_regex: \.dev\.yaml$
    hc_vault_transit_uri: $keys/secondkey
  - path_regex: \.prod\.yaml$
    hc_vault_transit_uri: $keys/thirdkey
END
for file in app.dev.yaml app.prod.yaml; do
  cp plain.yaml $file
  sops encrypt --in-place $file
done
rm .sops.yaml
vault write -f "$MOUNT/keys/thirdkey/rotate"
sops decrypt app.prod.yaml | cmp - plain.yaml
sops rotate --in-place app.prod.yaml
grep vault:v2: app.prod.yaml
for file in first.yaml app.dev.yaml app.prod.yaml; do
  [ "$(grep -c horse $file)" = 0 ]
  sops decrypt $file | cmp - plain.yaml
done
