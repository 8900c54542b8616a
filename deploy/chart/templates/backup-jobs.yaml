{{- $name := include "detcd.name" . }}
{{- if and .Values.backup.url .Values.backup.verify.enabled }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-verify
  {{- include "detcd.metadata" . | nindent 2 }}
spec:
  schedule: {{ quote .Values.backup.verify.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec: {{- include "detcd.backupJob" (dict "root" . "action" "verify" "args" .Values.backup.verify.extraArgs) | nindent 6 }}
{{- end }}
{{- if .Values.backup.restore.enabled }}
{{- $url := include "detcd.peerUrl" . | replace "{n}" "0" }}
{{- $args := list
  "--data-dir=/var/lib/detcd/data"
  (printf "--name=%s-0" $name)
  (printf "--initial-cluster=%s-0=%s" $name $url)
  (print "--initial-advertise-peer-urls=" $url) }}
{{- $args = concat $args .Values.backup.restore.extraArgs }}
{{- $spec := include "detcd.backupJob" (dict "root" . "action" "restore" "args" $args "claim" (printf "data-%s-0" $name)) }}
---
# Restores a cluster of one member, which the others then join.
apiVersion: batch/v1
kind: Job
metadata:
  # A job is immutable, so a retry with other flags needs another name. helm template has no revisions.
  name: {{ $name }}-restore-{{ .Release.IsUpgrade | ternary .Release.Revision (sha256sum $spec | trunc 8) }}
  {{- include "detcd.metadata" . | nindent 2 }}
    app.kubernetes.io/component: restore
spec:
  {{- $spec | nindent 2 }}
{{- end }}
