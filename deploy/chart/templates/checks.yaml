{{- /* Rejects inconsistent values, and upgrades that would lose quorum. Renders nothing. */}}
{{- $replicas := int .Values.replicas }}
{{- $size := include "detcd.size" . | int }}
{{- if gt $size $replicas }}
  {{- fail "clusterSize exceeds replicas: raise replicas, or set clusterSize=0" }}
{{- end }}
{{- if and (eq $size 2) (not .Values.persistence.enabled) }}
  {{- fail "two members without persistence lose quorum permanently when a pod is replaced: use three" }}
{{- end }}

{{- range $port, $tls := pick .Values.tls "client" "peer" }}
  {{- if and $tls.enabled (not $tls.existingSecret) (not $.Values.tls.certManager.issuerRef.name) }}
    {{- fail (printf "tls.%s has no certificate: set its existingSecret, or tls.certManager.issuerRef.name" $port) }}
  {{- end }}
  {{- if and (not $tls.enabled) (or $tls.existingSecret $tls.clientCertAuth) }}
    {{- fail (printf "tls.%s is configured, but the port would be plaintext: set tls.%s.enabled=true" $port $port) }}
  {{- end }}
{{- end }}

{{- with .Values.tls.client }}
  {{- if and (.certificate).enabled (not (and .enabled (or .certificate.existingSecret $.Values.tls.certManager.issuerRef.name))) }}
    {{- fail "tls.client.certificate needs tls.client.enabled, and its existingSecret or tls.certManager.issuerRef.name" }}
  {{- end }}
{{- end }}

{{- with .Values.initialSnapshot }}
  {{- if and (or .existingClaim .existingSecret) (not .source) }}
    {{- fail "the cluster would start empty: set initialSnapshot.source, or remove the other initialSnapshot values" }}
  {{- end }}
{{- end }}

{{- with .Values.backup }}
  {{- if and (hasPrefix "file:" .url) (not .existingClaim) }}
    {{- fail "a file: backup needs a volume that all members share: set backup.existingClaim" }}
  {{- end }}
  {{- if and .url .recipients (not .identitySecret) (or .verify.enabled .restore.enabled) }}
    {{- fail "jobs cannot read an encrypted backup: set backup.identitySecret, or disable backup.verify and backup.restore" }}
  {{- end }}
  {{- if and .restore.enabled (not (and .url $.Values.persistence.enabled)) }}
    {{- fail "backup.restore needs backup.url and persistence" }}
  {{- end }}
  {{- /* helm template looks like an installation, but finds nothing. */}}
  {{- if and .restore.enabled $.Release.IsInstall (lookup "v1" "ServiceAccount" $.Release.Namespace "default") }}
    {{- fail "backup.restore needs the volumes of an installed release: install without it first" }}
  {{- end }}
{{- end }}

{{- if and .Values.monitoring.alerts.enabled (not .Values.monitoring.serviceMonitor.enabled) }}
  {{- fail "the alerts select the ServiceMonitor's job: set monitoring.serviceMonitor.enabled=true" }}
{{- end }}

{{- range .Values.extraEnv }}
  {{- if hasPrefix "ETCD_AUTO_COMPACTION_" .name }}
    {{- fail (printf "%s conflicts with the chart's flags: use the compaction values instead" .name) }}
  {{- end }}
{{- end }}
{{- range $label, $_ := include "detcd.selector" . | fromYaml }}
  {{- if or (hasKey ($.Values.podLabels | default dict) $label) (hasKey ($.Values.commonLabels | default dict) $label) }}
    {{- fail (printf "the chart selects its pods by %s: remove it from podLabels and commonLabels" $label) }}
  {{- end }}
{{- end }}

{{- $name := include "detcd.name" . }}
{{- if .Values.forceNewCluster }}
  {{- fail (printf "forceNewCluster could lose writes: remove it, and after quorum loss run deploy/recover.sh %s" $name) }}
{{- end }}
{{- with (lookup "v1" "ConfigMap" .Release.Namespace (print $name "-membership")).data }}
  {{- if ne .peerUrl (include "detcd.peerUrl" $) }}
    {{- fail "tls.peer.enabled cannot change, because peer URLs are part of the membership: restore a backup into a new release" }}
  {{- end }}
  {{- $current := lookup "apps/v1" "StatefulSet" $.Release.Namespace $name | dig "spec" "replicas" 0 | int }}
  {{- $ready := 0 }}
  {{- $kept := 0 }}
  {{- range $ordinal := until $current }}
    {{- range lookup "v1" "Pod" $.Release.Namespace (print $name "-" $ordinal) | dig "status" "conditions" list }}
      {{- if and (eq .type "Ready") (eq .status "True") }}
        {{- $ready = add1 $ready }}
        {{- if lt $ordinal $replicas }}{{ $kept = add1 $kept }}{{ end }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- if and $current (not $ready) (or (lt $replicas $current) (lt $size (int .size))) }}
    {{- fail (printf "no pod is ready, and scaling down cannot restore quorum: run deploy/recover.sh %s, or uninstall a release that has never worked" $name) }}
  {{- end }}
  {{- /* A pod stays ready until its member is removed. Nothing shows when a member without a pod is. */}}
  {{- $members := max .size .largestSize $ready }}
  {{- if and (lt $kept $ready) (le (mul 2 $kept) $members) }}
    {{- fail (printf "%d ready pods may be no quorum, because the cluster has had %d members: set clusterSize=%d first, and lower replicas once the surplus pods are unready" $kept $members $replicas) }}
  {{- end }}
  {{- if and $.Values.backup.restore.enabled $ready }}
    {{- fail "backup.restore would stop a working cluster: uninstall the release and delete its volumes first" }}
  {{- end }}
{{- end }}
