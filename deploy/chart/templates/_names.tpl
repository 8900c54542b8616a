{{/* At most 44 characters, which leaves room for the suffixes of jobs and controller revisions. */}}
{{- define "detcd.name" -}}
{{- $name := contains "detcd" .Release.Name | ternary .Release.Name (print .Release.Name "-detcd") -}}
{{- /* Unlike a release name, a Service name must start with a letter. */ -}}
{{- $name = regexMatch "^[0-9]" $name | ternary (print "detcd-" .Release.Name) $name -}}
{{- $name = .Values.fullnameOverride | default $name | replace "." "-" -}}
{{- $short := trunc 44 $name | trimAll "-" -}}
{{- /* A new name would abandon the volumes. So the first release keeps the short one, and later ones get a hash. */ -}}
{{- if gt (len $name) 44 -}}
  {{- $hashed := printf "%s-%s" (trunc 35 $name | trimAll "-") (sha256sum .Release.Name | trunc 8) -}}
  {{- $owner := include "detcd.owner" (list . $short) -}}
  {{- if or (include "detcd.owner" (list . $hashed)) (and $owner (ne $owner .Release.Name)) -}}
    {{- $short = $hashed -}}
  {{- end -}}
{{- end -}}
{{- $short -}}
{{- end }}

{{/* The release that has the StatefulSet of this name, or else its first volume. */}}
{{- define "detcd.owner" -}}
{{- $namespace := (first .).Release.Namespace -}}
{{- or (lookup "apps/v1" "StatefulSet" $namespace (last .)) (lookup "v1" "PersistentVolumeClaim" $namespace (printf "data-%s-0" (last .)))
  | dig "metadata" "labels" "app.kubernetes.io/instance" "" -}}
{{- end }}

{{- define "detcd.domain" -}}
{{ include "detcd.name" . }}-members.{{ .Release.Namespace }}.svc
{{- end }}

{{/* {n} stands for the pod's ordinal. */}}
{{- define "detcd.peerUrl" -}}
{{ ternary "https" "http" .Values.tls.peer.enabled }}://{{ include "detcd.name" . }}-{n}.{{ include "detcd.domain" . }}:2380
{{- end }}

{{- define "detcd.size" -}}
{{ .Values.clusterSize | default .Values.replicas | int }}
{{- end }}

{{- define "detcd.releaseLabels" -}}
app.kubernetes.io/name: detcd
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* Excludes the pods of the backup jobs. */}}
{{- define "detcd.selector" -}}
{{ include "detcd.releaseLabels" . }}
app.kubernetes.io/component: member
{{- end }}

{{/* Ends inside the labels, so that a caller can add more. */}}
{{- define "detcd.metadata" -}}
{{ include "detcd.metadataWith" (list . dict dict) }}
{{- end }}

{{/* Takes the root, annotations and labels. */}}
{{- define "detcd.metadataWith" -}}
{{- $annotations := index . 1 | default dict }}
{{- $labels := index . 2 | default dict }}
{{- with first . -}}
namespace: {{ .Release.Namespace | quote }}
{{- with merge dict $annotations (.Values.commonAnnotations | default dict) }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
labels:
  {{- include "detcd.releaseLabels" . | nindent 2 }}
  {{- $own := dict
    "app.kubernetes.io/version" .Chart.AppVersion
    "app.kubernetes.io/managed-by" .Release.Service
    "helm.sh/chart" (print .Chart.Name "-" .Chart.Version | replace "+" "_") }}
  {{- merge dict $labels (.Values.commonLabels | default dict) $own | toYaml | nindent 2 }}
{{- end }}
{{- end }}
