# One node of a cluster on this machine, as scripts/dev-cluster.sh writes it. operational.yaml explains every key.
instance: 0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10
number: 1
role: operational
data_dir: data # in the folder of this file, as the other files here

tls:
  ca: ../pki/ca.pem
  cert: ../pki/node-1.pem
  key: ../pki/node-1.key
gossip:
  key_file: ../gossip.key
sealing:
  key_file: sealing.key
log:
  format: text
