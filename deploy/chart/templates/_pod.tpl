{{/* What the members' pods share with those of the backup jobs. */}}

{{- define "detcd.podMetadata" -}}
{{- $root := .root -}}
labels:
  {{- include "detcd.releaseLabels" $root | nindent 2 }}
  app.kubernetes.io/component: {{ .component }}
  {{- with merge dict ($root.Values.podLabels | default dict) ($root.Values.commonLabels | default dict) }}{{ toYaml . | nindent 2 }}{{ end }}
{{- with $root.Values.podAnnotations }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{- define "detcd.pod" -}}
serviceAccountName: {{ .Values.serviceAccount.name | default (dig "create" true .Values.serviceAccount | ternary (include "detcd.name" .) "default") | quote }}
automountServiceAccountToken: false
{{- /* A service named etcd would inject ETCD_ variables, which look like configuration. */}}
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- $global := (.Values.global).imagePullSecrets }}
{{- with concat (.Values.image.pullSecrets | default list) (kindIs "slice" $global | ternary $global list) }}
imagePullSecrets:
  {{- range . }}
  - name: {{ if kindIs "map" . }}{{ quote .name }}{{ else }}{{ quote . }}{{ end }}
  {{- end }}
{{- end }}
{{- range $field, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ dict $field $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* Ends inside the volume mounts, so that a caller can add more. */}}
{{- define "detcd.container" -}}
{{- $image := .Values.image -}}
{{- $repository := $image.repository -}}
{{- /* A repository that names its own registry keeps it, and so does one that the release already runs. */ -}}
{{- $registry := and (ne (toString .Values.useGlobal) "false") (.Values.global).imageRegistry -}}
{{- range lookup "apps/v1" "StatefulSet" .Release.Namespace (include "detcd.name" .) | dig "spec" "template" "spec" "containers" list -}}
  {{- if hasPrefix $repository .image }}{{ $registry = "" }}{{ end -}}
{{- end -}}
{{- if and $registry (kindIs "string" $registry) (not (regexMatch "^[^/]*[.:][^/]*/" $repository)) -}}
  {{- $repository = print (trimSuffix "/" $registry) "/" (trimPrefix "localhost/" $repository) -}}
{{- end -}}
image: "{{ $repository }}{{ with $image.digest }}@{{ . }}{{ else }}:{{ $image.tag | default .Chart.AppVersion | toJson | trimAll "\"" }}{{ end }}"
imagePullPolicy: {{ $image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
resources: {{- toYaml .Values.resources | nindent 2 }}
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
env:
  - name: POD
    valueFrom: {fieldRef: {fieldPath: metadata.name}}
  {{- range $name, $value := .env }}
  - {name: {{ $name }}, value: {{ quote $value }}}
  {{- end }}
  {{- with .Values.extraEnv }}{{ toYaml . | nindent 2 }}{{ end }}
{{- with list (.Values.initialSnapshot).existingSecret .Values.backup.existingSecret | compact | uniq }}
envFrom:
  {{- range . }}
  - secretRef: {name: {{ quote . }}}
  {{- end }}
{{- end }}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  {{- if .Values.backup.existingClaim }}
  - {name: backup, mountPath: /backup}
  {{- end }}
  {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 2 }}{{ end }}
{{- end }}

{{- define "detcd.volumes" -}}
- {name: tmp, emptyDir: {}}
{{- with .Values.backup.existingClaim }}
- name: backup
  persistentVolumeClaim: {claimName: {{ quote . }}}
{{- end }}
{{- with .Values.extraVolumes }}{{ toYaml . | nindent 0 }}{{ end }}
{{- end }}

{{/* The spec of a job that runs `detcdutl backup .action` with .args. .claim is an optional data volume. */}}
{{- define "detcd.backupJob" -}}
{{- $backup := .root.Values.backup -}}
backoffLimit: 2
template:
  metadata: {{- include "detcd.podMetadata" (dict "root" .root "component" .action) | nindent 4 }}
  spec:
    restartPolicy: Never
    {{- include "detcd.pod" .root | nindent 4 }}
    {{- with .root.Values.nodeAffinity }}
    affinity:
      nodeAffinity: {{- toYaml . | nindent 8 }}
    {{- end }}
    containers:
      - name: {{ .action }}
        command: [detcdutl, backup, {{ .action }}]
        args:
          - {{ quote $backup.url }}
          {{- if $backup.identitySecret }}
          - --identity=/etc/detcd/identity/identity
          {{- end }}
          {{- with .args }}{{ toYaml . | nindent 10 }}{{ end }}
        {{- include "detcd.container" .root | nindent 8 }}
          {{- if $backup.identitySecret }}
          - {name: identity, mountPath: /etc/detcd/identity, readOnly: true}
          {{- end }}
          {{- if .claim }}
          - {name: data, mountPath: /var/lib/detcd}
          {{- end }}
    volumes:
      {{- include "detcd.volumes" .root | nindent 6 }}
      {{- with $backup.identitySecret }}
      - name: identity
        secret: {secretName: {{ quote . }}, defaultMode: 0440}
      {{- end }}
      {{- with .claim }}
      - name: data
        persistentVolumeClaim: {claimName: {{ . }}}
      {{- end }}
{{- end }}
