# The configuration of a recovery node, which keeps a backup of the master key and generates new
# ones. This file has every configuration key, except oidc: only operational nodes have web pages. A
# key behind # shows its default value. The node rejects unknown keys.
# A relative path starts at the directory of this file.

# The id of the whole instance, a UUID in lower case (uuidgen). All nodes have the same one.
instance: 0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10

# The number of this node and its crypto unit, from 1. Every node has its own. It never changes.
number: 4

# operational: the node serves programs.
# recovery: it keeps a backup of the master key, generates new ones, and serves no programs.
role: recovery

# [region].[zone].[nn].[nn], shown by `tumbler tke cryptounits`. Default: local.zone-1.01.<number>
location: eu-de.zone-1.02.04

# The nodes of one site can be lost together, as in a data center. Give all nodes a site, or none.
# Up to 32 lowercase letters, digits and hyphens. See docs/operate/sites.md. Default: none.
# site: frankfurt-1

# The directory for all data of this node, and of no other. Its disk needs three times the size of
# the key store.
data_dir: /var/lib/tumbler

# If two or more administrators must sign, each key part of a new master key must come from another
# administrator. With true, one administrator may load several parts. All nodes need the same value.
# allow_single_custodian: false

listen:
  # The address on which the node listens. The default, 127.0.0.1, is for a cluster on one machine.
  host: 0.0.0.0
  # The name or address under which other nodes reach this one. Default: host. You must set it if
  # host is 0.0.0.0 or ::.
  advertise: node-4.example.com
  # The ports. By default node N has 8433 + 10 N, and 1 and 3 more. The default of grep11 is
  # api + 2.
  # api: 8473      # for programs and the command line; TLS 1.3
  # cluster: 8474  # for other nodes; TLS 1.3 with certificates on both sides
  # grep11: 8475   # a recovery node rejects all calls there, so that programs go to another node
  # health: 8476   # /healthz, /readyz and /metrics; TLS 1.3 without client certificates, and plain HTTP on 127.0.0.1
  # The address of the health port. Set 0.0.0.0 for a load balancer, a kubelet or Prometheus: see
  # docs/operate/monitoring.md.
  # health_host: 127.0.0.1

tls:
  # The certificate of the CA that issues the certificates for nodes and people.
  ca: /etc/tumbler/tls/ca.pem
  # The certificate of this node, with the SAN URI tumbler://node/<number>.
  cert: /etc/tumbler/tls/node-4.pem
  # Its private key. Only its owner and group may be able to read this file.
  key: /etc/tumbler/tls/node-4.key

sealing:
  # What encrypts the file with the master keys: keyfile is a key in a file, transit a key of
  # another service, tpm a TPM 2.0, and pkcs11 a key in a token.
  # type: keyfile
  # The file with that key: 32 random bytes in base64 (openssl rand -base64 32). Only the user of
  # the node may be able to read it. Keep it on another disk than data_dir. To renew the key, insert
  # a line with the new one before the old one. The node notices it, and logs when you can remove
  # the old line. Keep a copy of the old key for the backups that need it.
  key_file: /etc/tumbler/sealing.key
  # A key in the transit engine of another Tumbler, or of OpenBao or Vault: see
  # docs/operate/sealing.md. Default: none.
  # transit:
  #   # Its servers, which the node tries in turn.
  #   addresses: [https://other-1.example.com:8443, https://other-2.example.com:8443]
  #   # The key (in a Tumbler its id, since an alias can move to another key), and the path of the
  #   # engine.
  #   key: 5d4c2a1e-7b3f-4c8a-9e21-6f0d8a4b7c55
  #   mount: transit
  #   # A file with a token, or with an API key of the other Tumbler. Only the user of the node may
  #   # be able to read it.
  #   token_file: /etc/tumbler/transit.token
  #   # The CA of the servers. Default: the CAs of this machine.
  #   ca: /etc/tumbler/transit-ca.pem
  # The TPM, or the Unix socket of swtpm. This is the default with the type tpm.
  # tpm_device: /dev/tpmrm0
  # An AES key in a PKCS #11 token. It needs the program tumbler-cards. Default: none.
  # pkcs11:
  #   module: /usr/lib/softhsm/libsofthsm2.so
  #   # The labels of the token and of the key.
  #   token: tumbler-nodes
  #   key: unseal-node
  #   # Only the user of the node may be able to read this file.
  #   pin_file: /etc/tumbler/token.pin
  # A second way to open the file and the backups, from `tumbler node spare-key`. Default: none.
  # spare_public_key: /etc/tumbler/spare.pub

disk:
  # The least free space in MiB. If a node has less, no node encrypts keys for a rotation. This
  # node, and the whole cluster if it is the leader, reject new keys. At least twice reserve_mib.
  # min_free_mib: 512
  # The size in MiB of a file that the node deletes when the disk is nearly full, so that you can
  # still cancel a rotation. With less than one and a half times this size free, the node rejects
  # all calls except those of operators.
  # reserve_mib: 64

audit:
  # The audit log is in audit/ under data_dir: see docs/operate/audit.md. A new file begins at this
  # size in MiB, or at this age.
  # file_mib: 64
  # file_age: 24h
  # The node deletes a file this long after its end, for instance 8760h for a year. 0s: never. At
  # least file_age.
  # keep: 0s

# Systems that get every line of this node's audit log, at most 4: see docs/operate/audit-sinks.md.
# Default: none.
# audit_sinks:
#   # Metrics and the log show the name. A sink with a new name gets all files again.
#   - name: logs
#     # The type is syslog (over TLS), http or stdout. A sink for stdout has no further keys.
#     type: syslog
#     address: logs.example.com:6514
#     # The certificate of the CA that issued the receiver's certificate. Default: the CAs of the
#     # system.
#     ca: /etc/tumbler/logs-ca.pem
#     # A client certificate and its private key, such as those of this node. Default: none.
#     cert: /etc/tumbler/node.pem
#     key: /etc/tumbler/node.key
#     # How long a syslog collector may need to store what it has read, from 1s to 2m. After a
#     # failure it gets at least the lines of this time again.
#     overlap: 30s
#   - name: siem
#     type: http
#     # It must begin with https://, except for a receiver on this machine.
#     address: https://siem.example.com/audit
#     # The file with a bearer token. Only the user of the node may be able to read it. Default:
#     # none.
#     token_file: /etc/tumbler/siem.token
#     # With this key, the file has the whole value of that header instead.
#     header: X-Api-Key

# Backups that this node writes by itself: see docs/operate/backup-and-restore.md. Each has all keys
# and the file of this node's crypto unit, both encrypted. To restore one you need this node's
# sealing key, so keep a copy of that key in another place. Default: no backups.
backup:
  # The time between two backups. The first one is made as soon as there is a master key.
  every: 24h
  # How many backups stay. The node deletes an old one only after it has checked a new one.
  keep: 7
  # Their directory, outside of data_dir. Its disk needs space for two more backups than stay. Copy
  # them to another machine.
  to: /var/backups/tumbler
  # Each change is in an increment of the newest backup within this time. Up to six extra backups
  # stay, besides those above. Default: no increments and no extra backups.
  new_keys_within: 10s
  # An S3 bucket that gets a further copy. The names and metadata of all keys leave the machine with
  # it. Default: none.
  # bucket:
  #   # The URL of the service, and the PEM file of its CA. Default for ca: the CAs of the system.
  #   endpoint: https://s3.example.com
  #   ca: /etc/tumbler/bucket-ca.pem
  #   # A file with the lines "aws_access_key_id = ID" and "aws_secret_access_key = SECRET". Only
  #   # the user of the node may read it.
  #   credentials_file: /etc/tumbler/bucket.credentials
  #   # The bucket, which must exist, and its region. Default for region: us-east-1.
  #   name: backups
  #   region: eu-central-1
  #   # The folder in the bucket. Each instance needs its own. Default: none.
  #   prefix: tumbler/production
  #   # With true, requests go to NAME.ENDPOINT instead of ENDPOINT/NAME.
  #   name_in_host: false
  #   # For a bucket that demands a header for encryption: AES256, aws:kms or aws:kms:dsse. The
  #   # last two can name a key of the service. Default: no header.
  #   encryption: aws:kms
  #   kms_key: alias/backups

# How a node makes sure that programs get the current state: see docs/operate/reads.md. A recovery
# node serves no programs, so it ignores this.
# reads: lease

timeouts:
  # A follower that has not heard from the leader for this time starts an election.
  # heartbeat: 500ms
  # How long an election may take before the next one starts. At least heartbeat.
  # election: 500ms
  # During a rotation, other nodes do the work of a node that makes no progress for this time. At
  # least four times election.
  # lease: 5s
  # At the end of a rotation, the cluster waits this long for a node that does not answer. Then it
  # excludes the node until it has installed the new master key. At least lease.
  # fence: 30s

rewrap:
  # A rotation encrypts every key again. All nodes do this more slowly when a program has waited
  # longer than this for the cluster. With 24h, waits never lower the rate.
  # max_client_latency: 20ms

# Systems that get every new notification, at most 8. Any node may have to send them, so all nodes
# need the same ones: see docs/operate/notifications.md. Default: none.
# webhooks:
#   # It must begin with https://, except for a receiver on this machine. Logs and metrics show it
#   # up to its question mark, so a secret belongs behind that.
#   - url: https://example.com/tumbler
#     # The file with the secret that signs the notifications. Only the user of the node may be able
#     # to read it. To make one: (umask 077; echo whsec_$(openssl rand -base64 32) > FILE)
#     secret_file: /etc/tumbler/webhook.secret
#     # The certificate of the CA that issued the receiver's certificate. Default: the CAs of the
#     # system.
#     ca: /etc/tumbler/webhook-ca.pem

# The rules for keys: see operational.yaml. A recovery node needs the same values, since it rotates
# keys by their policies while it is the leader.
keys:
  # enable_after: 30s
  # restore_after: 30s
  # purge_after: 4h
  # policy_month: 720h
  # destroy_after: 4h
  # check_every: 6h
  # max_master_key_age: 0s

log:
  # trace, debug, info, warn or error
  # level: info
  # json, or text for people. The log goes to standard error.
  # format: json
