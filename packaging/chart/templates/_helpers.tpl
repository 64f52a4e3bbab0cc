{{/* The name of everything. Kubernetes appends suffixes to it, and allows 63 letters. */}}
{{- define "tenure.name" -}}
{{- $name := ternary .Release.Name (printf "%s-tenure" .Release.Name) (contains "tenure" .Release.Name) -}}
{{- $name | trunc 40 | trimSuffix "-" -}}
{{- end }}

{{/* These may never change: Kubernetes finds the pods by them. */}}
{{- define "tenure.selector" -}}
app.kubernetes.io/name: tenure
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/component: member
{{- end }}

{{- define "tenure.labels" -}}
app.kubernetes.io/name: tenure
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "tenure.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{/* The location of the backup. It is a subdirectory, because the volume itself belongs to root. */}}
{{- define "tenure.backupUrl" -}}
{{ .Values.backup.url | default "/backup/tenure" | quote }}
{{- end }}

{{/* The mounts of a container that writes or restores the backup, and their volumes. */}}
{{- define "tenure.backupMounts" -}}
- {name: tmp, mountPath: /tmp}
{{- if not .Values.backup.url }}
- {name: backup, mountPath: /backup}
{{- end }}
{{- if .Values.backup.secret }}
- {name: key, mountPath: /key, readOnly: true}
{{- end }}
{{- end }}

{{- define "tenure.backupVolumes" -}}
- {name: tmp, emptyDir: {}}
{{- if not .Values.backup.url }}
- name: backup
  persistentVolumeClaim: {claimName: {{ .Values.backup.claim | default (printf "%s-backup" (include "tenure.name" .)) }}}
{{- end }}
{{- with .Values.backup.secret }}
- name: key
  secret: {secretName: {{ . }}, defaultMode: 0440}
{{- end }}
{{- end }}

{{/* The security context of all containers, with minimal privileges. */}}
{{- define "tenure.confined" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
{{- end }}

{{- define "tenure.user" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
fsGroup: 65532
fsGroupChangePolicy: OnRootMismatch
seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* The ports that `settings` turns on, as a JSON list. Other pods cannot reach a loopback address. */}}
{{- define "tenure.protocolPorts" -}}
{{- $ports := list }}
{{- range $flag := list "zookeeper" "consul" "dns" }}
  {{- $address := get $.Values.settings $flag | default "" | toString }}
  {{- if and $address (not (regexMatch "^(127[.]|localhost:|\\[::1\\])" $address)) }}
    {{- $port := regexFind ":[1-9][0-9]*$" $address | trimPrefix ":" }}
    {{- $port = required (printf "settings.%s: expected HOST:PORT, such as 0.0.0.0:2181" $flag) $port | int }}
    {{- $ports = append $ports (dict "name" $flag "port" $port "protocol" "TCP") }}
    {{- if eq $flag "dns" }}
      {{- $ports = append $ports (dict "name" "dns-udp" "port" $port "protocol" "UDP") }}
    {{- end }}
  {{- end }}
{{- end }}
{{- toJson $ports }}
{{- end }}
