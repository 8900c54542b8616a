apiVersion: v2
name: detcd
description: An etcd-compatible cluster that manages its own membership
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.25.0-0"
keywords: [etcd, raft, key-value]
