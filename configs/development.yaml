# The configuration of one node of a cluster on this machine, as `tumbler dev` writes it.
# operational.yaml explains the keys.
instance: 0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10
number: 1
role: operational
data_dir: data # relative to the directory of this file

tls:
  ca: ../pki/ca.pem
  cert: ../pki/node-1.pem
  key: ../pki/node-1.key
sealing:
  key_file: sealing.key
log:
  format: text
