# A recovery node: its crypto unit holds the master key as backup, generates new ones, and serves no clients. This file
# names every key; what is commented out shows its default.
# Unknown keys are refused. Relative paths are relative to this file's folder.

# The service instance: one set of crypto units under one master key. A UUID in lower case, the same on every node.
instance: 0c2f8a5e-9f1b-4c7e-8f53-2f1f0a6f6f10

# The crypto unit's number, from 1. No other node of the instance has it, and it never changes.
number: 4

# operational: serves keys. recovery: holds the master key as backup, generates new ones, and serves no clients.
role: recovery

# [region].[zone].[nn].[nn], shown by `tumbler tke cryptounits`. Default: local.zone-1.01.<number>
location: eu-de.zone-1.02.04

# The unit's sealed file, the log and the key store. One node a folder; about three times the size of the key store free.
data_dir: /var/lib/tumbler

# Key parts of a new master key come from different administrators where two or more must sign (signature threshold). true:
# this unit takes several from one administrator. The same on every node.
# key_parts_by_one_administrator: false

listen:
  # The address to listen on. Default 127.0.0.1: for a cluster on one machine only.
  host: 0.0.0.0
  # The address under which the other nodes reach this one. Default: host; required when that is 0.0.0.0 or ::.
  advertise: node-4.example.com
  # Ports. Defaults for unit N: 8433 + 10 N, and the next three.
  # api: 8473                        # /api/v2, /identity/token, /admin/v1; TLS 1.3
  # cluster: 8474                    # Raft and node RPC; mutual TLS 1.3
  # gossip: 8475                     # membership hints, TCP and UDP; encrypted with the gossip key
  # health_loopback_plaintext: 8476  # /healthz, /readyz, /metrics; plain HTTP, on 127.0.0.1 whatever host says

tls:
  # The authority that signs the certificates of nodes and administrators.
  ca: /etc/tumbler/tls/ca.pem
  # This node's certificate, with SAN URI tumbler://node/<number>; and its key, which the owner alone may read.
  cert: /etc/tumbler/tls/node-4.pem
  key: /etc/tumbler/tls/node-4.key

gossip:
  # One or more keys, each the base64 of 32 random bytes on its own line; the first seals, all of them open. The same on
  # every node. To renew it without a stop: add the new one at the end everywhere, then move it to the front everywhere, then
  # remove the old one. Nodes read the file again when it changes, and at once on SIGHUP.
  key_file: /etc/tumbler/gossip.key

sealing:
  # What protects the unit's file at rest. keyfile: a key in a file. Default keyfile.
  # type: keyfile
  # The base64 of 32 random bytes, which the owner alone may read; best on another disk than data_dir. To renew it, put the
  # new key on a line before the old one; the node reads the file again and says when the old line may go.
  key_file: /etc/tumbler/sealing.key

disk:
  # The low mark, in MiB: while less is free on some member's disk, no node rewraps, and new keys are refused by that node
  # and by the cluster that it leads. Not below twice reserve_mib.
  # low_mib: 512
  # The size of a file in data_dir, in MiB, that is given up when less than its size is free, so that a cancel can still be
  # written; it is made again when there is room.
  # reserve_mib: 64

timeouts:
  # How long a follower hears nothing from the leader before it stands for election.
  # heartbeat: 500ms
  # How long a candidate waits for votes; not below heartbeat.
  # election: 500ms
  # How long a client of any node may wait for the cluster before this node rewraps more slowly; 24h: it only begins slowly.
  # client: 20ms
  # How long an owner of partitions may make no progress before another node takes them over; not below 4 × election.
  # lease: 5s
  # How long the last steps of a rotation wait for a silent unit before it is fenced; not below lease.
  # fence: 30s

log:
  # trace, debug, info, warn, error
  # level: info
  # json or text, on standard error
  # format: json
