# Gives each member a stable DNS name.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "detcd.name" . }}-members
  {{- include "detcd.metadata" . | nindent 2 }}
    app.kubernetes.io/component: member
spec:
  clusterIP: None
  # Members must resolve each other before they can become ready.
  publishNotReadyAddresses: true
  selector: {{- include "detcd.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: metrics, port: 2381}
---
# Routes clients to ready members.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "detcd.name" . | quote }}
  {{- include "detcd.metadataWith" (list . .Values.service.annotations dict) | nindent 2 }}
spec:
  {{- range $field, $value := omit .Values.service "annotations" "nodePort" }}
  {{- if $value }}{{ dict $field $value | toYaml | nindent 2 }}{{ end }}
  {{- end }}
  selector: {{- include "detcd.selector" . | nindent 4 }}
  ports:
    - {name: client, port: 2379{{ with .Values.service.nodePort }}, nodePort: {{ . }}{{ end }}}
