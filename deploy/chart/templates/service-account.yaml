{{- if dig "create" true .Values.serviceAccount -}}
# Has no permissions: members do not use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Values.serviceAccount.name | default (include "detcd.name" .) | quote }}
  {{- include "detcd.metadataWith" (list . .Values.serviceAccount.annotations dict) | nindent 2 }}
{{- end }}
