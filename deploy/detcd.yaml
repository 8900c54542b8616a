# A single member that listens on localhost only. The keys are the same as in etcd's configuration file.
# With --config-file, flags and ETCD_ environment variables are ignored.

name: default
data-dir: /var/lib/detcd/data

listen-client-urls: http://127.0.0.1:2379
advertise-client-urls: http://127.0.0.1:2379
listen-peer-urls: http://127.0.0.1:2380
initial-advertise-peer-urls: http://127.0.0.1:2380

# The initial members. Use the same list on each. Only read at bootstrap.
initial-cluster: default=http://127.0.0.1:2380

# Log to the journal with priorities, for journalctl -p.
#log-outputs: [systemd/journal]

# Without compaction, the store grows until it reaches its quota. Kubernetes runs its own compaction.
#auto-compaction-retention: 24h
#quota-backend-bytes: 8589934592

# TLS for https client URLs. peer-transport-security takes the same keys.
#client-transport-security:
#  cert-file: /etc/detcd/server.pem
#  key-file: /etc/detcd/server.key
#  trusted-ca-file: /etc/detcd/ca.pem
#  client-cert-auth: true
