{{/* The name of everything. Kubernetes appends suffixes to it, and allows 63 letters. */}}
{{- define "tenure.name" -}}
{{- $name := ternary .Release.Name (printf "%s-tenure" .Release.Name) (contains "tenure" .Release.Name) -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]*$" $name) -}}
  {{- fail (printf "the release's name `%s` must start with a letter and have no dots, because services are named after it" .Release.Name) -}}
{{- end -}}
{{- $name | trunc 40 | trimSuffix "-" -}}
{{- end }}

{{/* How many members run. */}}
{{- define "tenure.replicas" -}}
{{ ternary .Values.members .Values.replicas (kindIs "invalid" .Values.replicas) }}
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

{{/* Non-empty while the members are stopped or being restored. Their clients then stop too. */}}
{{- define "tenure.isStopped" -}}
{{ if or .Values.restore (eq (toString .Values.replicas) "0") }}true{{ end }}
{{- end }}

{{/*
The variables, mounts and volumes with which a container logs in to the members. The argument is a
list of the root context, and the values with `certificate` and `login`.
*/}}
{{- define "tenure.clientEnv" -}}
{{- if (first .).Values.tls }}
- {name: TENURE_CACERT, value: /certificate/ca.crt}
- {name: TENURE_CERT, value: /certificate/tls.crt}
- {name: TENURE_CERT_KEY, value: /certificate/tls.key}
{{- end }}
{{- with (last .).login }}
- name: TENURE_USER
  valueFrom: {secretKeyRef: {name: {{ quote . }}, key: user}}
- {name: TENURE_PASSWORD_FILE, value: /login/password}
{{- end }}
{{- end }}

{{- define "tenure.clientMounts" -}}
{{- if (first .).Values.tls }}
- {name: certificate, mountPath: /certificate, readOnly: true}
{{- end }}
{{- if (last .).login }}
- {name: login, mountPath: /login, readOnly: true}
{{- end }}
{{- end }}

{{- define "tenure.clientVolumes" -}}
{{- if (first .).Values.tls }}
- name: certificate
  secret: {secretName: {{ quote (last .).certificate }}, defaultMode: 0440}
{{- end }}
{{- with (last .).login }}
- name: login
  secret: {secretName: {{ quote . }}, defaultMode: 0440}
{{- end }}
{{- end }}
