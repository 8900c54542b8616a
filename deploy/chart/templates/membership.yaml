{{- $name := print (include "detcd.name" .) "-membership" -}}
# Members poll the size. It is not in the pod template, so scaling restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name | quote }}
  {{- include "detcd.metadata" . | nindent 2 }}
data:
  size: {{ include "detcd.size" . | quote }}
  {{- /* For checks.yaml, at the next upgrade. */}}
  {{- $previous := lookup "v1" "ConfigMap" .Release.Namespace $name | dig "data" dict }}
  largestSize: {{ max (include "detcd.size" .) $previous.size $previous.largestSize | quote }}
  peerUrl: {{ include "detcd.peerUrl" . | quote }}
{{- if not (or .Values.tls.peer.enabled .Values.membership.existingSecret) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name | quote }}
  {{- include "detcd.metadata" . | nindent 2 }}
# Members read it only at startup. A tool that renders without cluster access must fail rather than replace it.
immutable: true
data:
  secret: {{ lookup "v1" "Secret" .Release.Namespace $name | dig "data" "secret" (randAlphaNum 32 | b64enc) | quote }}
{{- end }}
