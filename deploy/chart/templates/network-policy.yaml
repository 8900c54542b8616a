{{- if .Values.networkPolicy.enabled -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "detcd.name" . | quote }}
  {{- include "detcd.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "detcd.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 2379}, {port: 2380}]
      from:
        - podSelector:
            matchLabels: {{- include "detcd.selector" . | nindent 14 }}
    {{- /* A rule with an empty list would allow every source. */}}
    {{- with .Values.networkPolicy.clientsFrom }}
    - ports: [{port: 2379}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
    {{- with .Values.networkPolicy.metricsFrom }}
    - ports: [{port: 2381}]
      from: {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
