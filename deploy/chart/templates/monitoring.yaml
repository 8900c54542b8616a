{{- $name := include "detcd.name" . }}
{{- /* The rules and the dashboard expect one job per cluster. */}}
{{- $job := printf "%s/%s" .Release.Namespace $name }}
{{- $monitoring := .Values.monitoring }}
{{- if $monitoring.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name | quote }}
  {{- include "detcd.metadataWith" (list . dict $monitoring.serviceMonitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "detcd.selector" . | nindent 6 }}
  endpoints:
    - port: metrics
      interval: {{ $monitoring.serviceMonitor.interval }}
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ quote $job }}}
        # Unlike its address, a pod's name survives a restart.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if $monitoring.alerts.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name | quote }}
  {{- include "detcd.metadataWith" (list . dict $monitoring.alerts.labels) | nindent 2 }}
spec:
  {{- .Files.Get "files/alerts.yml" | replace `job=~".*etcd.*"` (printf "job=%q" $job) | fromYaml | toYaml | nindent 2 }}
{{- end }}
{{- if $monitoring.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  {{- include "detcd.metadataWith" (list . dict $monitoring.dashboard.labels) | nindent 2 }}
data:
  detcd.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
