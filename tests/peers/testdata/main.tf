terraform {
  required_providers {
    vault = { source = "registry.terraform.io/hashicorp/vault" }
  }
}

provider "vault" {}

variable "mount" {}
variable "deletion_allowed" { default = false }

resource "vault_mount" "keys" {
  path                      = var.mount
  type                      = "transit"
  description               = "made by Terraform"
  default_lease_ttl_seconds = 3600
  max_lease_ttl_seconds     = 86400
}

resource "vault_transit_secret_backend_key" "plain" {
  backend          = vault_mount.keys.path
  name             = "plain"
  deletion_allowed = var.deletion_allowed
}

resource "vault_transit_secret_backend_key" "derived" {
  backend               = vault_mount.keys.path
  name                  = "derived"
  derived               = true
  convergent_encryption = true
  auto_rotate_period    = 86400
  deletion_allowed      = true
}

resource "vault_transit_secret_backend_key" "signing" {
  backend          = vault_mount.keys.path
  name             = "signing"
  type             = "ecdsa-p256"
  deletion_allowed = true
}

data "vault_transit_encrypt" "secret" {
  backend   = vault_mount.keys.path
  key       = vault_transit_secret_backend_key.derived.name
  context   = "tenant"
  plaintext = "correct horse"
}

data "vault_transit_decrypt" "secret" {
  backend    = vault_mount.keys.path
  key        = vault_transit_secret_backend_key.derived.name
  context    = "tenant"
  ciphertext = data.vault_transit_encrypt.secret.ciphertext
}

output "secret" {
  value     = data.vault_transit_decrypt.secret.plaintext
  sensitive = true
}
