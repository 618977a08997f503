# terraform-provider-vault with its default settings, in OpenTofu.
set -euo pipefail
export TF_VAR_mount=$MOUNT TF_CLI_ARGS=-no-color
cp "$(dirname "$0")/main.tf" .
tofu init -plugin-dir "$(dirname "$(command -v tofu)")/../plugins" # where conda has the provider
tofu apply -auto-approve
[ "$(tofu output -raw secret)" = 'correct horse' ]
tofu plan -detailed-exitcode
export TF_VAR_deletion_allowed=true
tofu apply -auto-approve
tofu destroy -auto-approve
(! vault read "sys/mounts/$MOUNT" 2>&1) | grep 'No secret engine mount'
