# Enables every optional part of the chart. Rendered and validated, but never run.
image: {pullSecrets: [pull], digest: "sha256:0000000000000000000000000000000000000000000000000000000000000000"}
persistence: {storageClass: fast, annotations: {a: b}, retentionPolicy: {whenDeleted: Delete}}
initialSnapshot: {source: /snapshot/a.db, existingClaim: old}
commonLabels: {team: a, release: other}
commonAnnotations: {owner: a}
auth: {existingSecret: root, jwt: {existingSecret: jwt}}
tls:
  client: {enabled: true, clientCertAuth: true, certificate: {enabled: true}}
  peer: {enabled: true}
  certManager: {issuerRef: {name: ca}, extraDnsNames: [detcd.example]}
compaction: {mode: revision, retention: 1000000}
backup: {url: "file:///backup", existingClaim: archive, existingSecret: bucket, recipients: [age1a], identitySecret: age}
service: {type: NodePort, nodePort: 32379, externalTrafficPolicy: Local, annotations: {a: b}}
serviceAccount: {annotations: {a: b}}
monitoring:
  serviceMonitor: {enabled: true, labels: {release: prometheus}}
  alerts: {enabled: true, labels: {release: prometheus}}
  dashboard: {enabled: true}
antiAffinity: {mode: none}
topologySpreadConstraints:
  - {maxSkew: 1, topologyKey: zone, whenUnsatisfiable: DoNotSchedule, labelSelector: {matchLabels: {a: b}}}
nodeAffinity:
  requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: a, operator: Exists}]}]}
nodeSelector: {a: b}
tolerations: [{operator: Exists}]
priorityClassName: high
podLabels: {a: b}
podAnnotations: {a: b}
extraArgs: [--log-level=warn]
extraEnv: [{name: A, value: b}]
extraVolumes: [{name: extra, emptyDir: {}}]
extraVolumeMounts: [{name: extra, mountPath: /extra}]
