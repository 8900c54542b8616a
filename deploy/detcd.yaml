# One member that only this machine can reach. The keys are those of etcd's file.
# With a file, flags and ETCD_ variables do not count.

name: default
data-dir: /var/lib/detcd/data

listen-client-urls: http://127.0.0.1:2379
advertise-client-urls: http://127.0.0.1:2379
listen-peer-urls: http://127.0.0.1:2380
initial-advertise-peer-urls: http://127.0.0.1:2380

# All founders, the same on each. It counts only at the first start.
initial-cluster: default=http://127.0.0.1:2380

# Lines with their priorities, for journalctl -p.
#log-outputs: [systemd/journal]

# Without compaction the store grows until it is full. Kubernetes compacts by itself.
#auto-compaction-retention: 24h
#quota-backend-bytes: 8589934592

# For URLs with https. peer-transport-security has the same keys.
#client-transport-security:
#  cert-file: /etc/detcd/server.pem
#  key-file: /etc/detcd/server.key
#  trusted-ca-file: /etc/detcd/ca.pem
#  client-cert-auth: true
