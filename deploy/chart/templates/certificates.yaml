{{- $name := include "detcd.name" . }}
{{- $manager := .Values.tls.certManager }}
{{- range $port, $tls := pick .Values.tls "client" "peer" }}
{{- if and $tls.enabled (not $tls.existingSecret) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-{{ $port }}
  {{- include "detcd.metadata" $ | nindent 2 }}
spec:
  secretName: {{ $name }}-{{ $port }}-tls
  issuerRef: {{- toYaml $manager.issuerRef | nindent 4 }}
  duration: {{ $manager.duration }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, server auth{{ if eq $port "peer" }}, client auth{{ end }}]
  dnsNames:
    - "*.{{ include "detcd.domain" $ }}"
    {{- if eq $port "client" }}
    - "*.{{ include "detcd.domain" $ }}.{{ $manager.clusterDomain }}"
    - {{ $name | quote }}
    - {{ $name }}.{{ $.Release.Namespace }}
    - {{ $name }}.{{ $.Release.Namespace }}.svc
    - {{ $name }}.{{ $.Release.Namespace }}.svc.{{ $manager.clusterDomain }}
    - localhost
    {{- with $manager.extraDnsNames }}{{ toYaml . | nindent 4 }}{{ end }}
    {{- end }}
{{- end }}
{{- end }}
{{- with .Values.tls.client.certificate }}
{{- if and .enabled (not .existingSecret) }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-user
  {{- include "detcd.metadata" $ | nindent 2 }}
spec:
  secretName: {{ $name }}-user-tls
  issuerRef: {{- toYaml $manager.issuerRef | nindent 4 }}
  duration: {{ $manager.duration }}
  privateKey: {algorithm: ECDSA, size: 256, rotationPolicy: Always}
  usages: [digital signature, client auth]
  commonName: {{ .commonName | default "root" | quote }}
{{- end }}
{{- end }}
