# Has no permissions: members do not use the Kubernetes API.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "detcd.name" . | quote }}
  {{- include "detcd.metadata" . | nindent 2 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
